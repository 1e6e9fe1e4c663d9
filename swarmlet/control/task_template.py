"""Which tasks are up to date: they are what would be made of their service now.

Compared by value, as in swarmkit: after a change back (a rollback, yesterday's stack file) a task
that was never replaced is what it should be, and is left alone. A task of which only the placement
differs (constraints, preferences, platforms) stays as well, where its node meets the new one. So
does one whose secrets and configs are the same in another order, and one whose spec has other parts
that say nothing (``Resources: {}``): each client leaves out what it likes. The stock client writes
``busybox:latest`` where another one said ``busybox``. Each client names the files of a stack in its
own way. And no client was shown a name server that is no address, as older releases accepted, so
the next change of its tasks loses it.
"""

from collections import defaultdict
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from swarmlet.control.filters import is_eligible
from swarmlet.model.naming import VERSION_LABEL, familiar_image_name
from swarmlet.model.objects import Config, Secret, Service, Task
from swarmlet.model.specs import DnsConfig, ServiceSpec, TaskSpec
from swarmlet.model.validate.container import is_name_server
from swarmlet.state.store import StoreView


class TaskTemplate:
    """What tasks of a service are made of. All tasks of one version are made of the same."""

    def __init__(self, view: StoreView, service: Service) -> None:
        self._view = view
        self._service = service
        self._identical: dict[int, bool] = {}
        self._equivalent: dict[int, bool] = {}

    def is_up_to_date(self, task: Task) -> bool:
        """Whether a task of the service is up to date: of a job, one of its present execution."""
        if task.spec_version == self._service.spec_version:
            return True
        if self._service.spec.is_job:
            return False
        if self._is_identical(task):
            return True
        if not self._is_equivalent(task):
            return False
        node = self._view.node(task.node_id)
        return node is not None and is_eligible(self._service.spec.task_template, node)

    def count(self, tasks: Iterable[Task]) -> int:
        """How many of these tasks are up to date. For most versions one task tells."""
        versions: defaultdict[int, list[Task]] = defaultdict(list)
        for task in tasks:
            versions[task.spec_version].append(task)
        total = len(versions.pop(self._service.spec_version, ()))
        for group in versions.values():
            by_node = not self._is_identical(group[0]) and self._is_equivalent(group[0])
            total += (
                sum(map(self.is_up_to_date, group))
                if by_node
                else len(group) * self.is_up_to_date(group[0])
            )
        return total

    def placement_spec(self, task: Task) -> TaskSpec:
        """The spec whose placement counts for a task: the service's, if that alone changed."""
        return self._service.spec.template if self._is_equivalent(task) else task.spec

    def _is_identical(self, task: Task) -> bool:
        version = task.spec_version
        if version not in self._identical:
            is_identical = task.spec == self._service.spec.template
            self._identical[version] = is_identical and self._has_same_endpoint(task)
        return self._identical[version]

    def _is_equivalent(self, task: Task) -> bool:
        version = task.spec_version
        if version not in self._equivalent:
            desired = _without_placement(self._service.spec.template)
            actual = _with_twin_files(self._view, task.spec, self._service.spec.template)
            is_same = _without_placement(actual) == desired
            self._equivalent[version] = is_same and self._has_same_endpoint(task)
        return self._equivalent[version]

    def _has_same_endpoint(self, task: Task) -> bool:
        """Whether it has the service's ports, and is in its networks."""
        service = self._service
        return task.ports == service.ports and self._networks(task) == self._networks(service)

    def _networks(self, owner: Task | Service) -> set[tuple[str, tuple[str, ...]]]:
        """Those of published ports are as good as one."""
        pairs = (
            (self._view.network(attachment.network_id), attachment)
            for attachment in owner.attachments
        )
        return {
            ("" if network and network.spec.ingress else attachment.network_id, attachment.aliases)
            for network, attachment in pairs
        }


def is_same_version(first: ServiceSpec, second: ServiceSpec) -> bool:
    """Whether two specs make the same containers, wherever these run and however reached."""
    one, other = (_without_placement(replace(s.template, networks=())) for s in (first, second))
    return one == other


def _with_twin_files(view: StoreView, spec: TaskSpec, desired: TaskSpec) -> TaskSpec:
    """A spec with the secrets and configs of the desired one where they are twins of its own.

    Of one file of a stack, swarmlet makes ``NAME.DIGEST`` and the stock client makes ``NAME``.
    """
    container, wanted = spec.container, desired.container
    if (container.secrets, container.configs) == (wanted.secrets, wanted.configs):
        return spec
    secret_of = {_content(view.secrets.get(r.secret_id)): r for r in wanted.secrets}
    config_of = {_content(view.configs.get(r.config_id)): r for r in wanted.configs}
    secret_of.pop(None, None)
    config_of.pop(None, None)
    secrets = tuple(
        replace(secret_of.get(_content(view.secrets.get(r.secret_id)), r), file=r.file)
        for r in container.secrets
    )
    configs = tuple(
        replace(config_of.get(_content(view.configs.get(r.config_id)), r), file=r.file)
        for r in container.configs
    )
    return replace(spec, container_spec=replace(container, secrets=secrets, configs=configs))


def _content(file: Secret | Config | None) -> tuple[str, bytes, bool] | None:
    """What twins have in common: the name without a digest, and what containers get."""
    if file is None:
        return None
    name = file.spec.labels.get(VERSION_LABEL, file.spec.name)
    return name, file.data, file.spec.templating is not None


def has_same_endpoint(first: ServiceSpec, second: ServiceSpec) -> bool:
    """Whether two specs have the same ports and networks, however clients spell them."""
    return _endpoint(first) == _endpoint(second)


def _endpoint(spec: ServiceSpec) -> object:
    ports = {
        (port.protocol or "tcp", port.published_port, port.target_port, port.publish_mode == "host")
        for port in spec.ports
    }
    return ports, {(net.target, frozenset(net.aliases)) for net in spec.effective_networks}


def _without_placement(spec: TaskSpec) -> object:
    """What a spec says beside its placement, with its lists in an order that clients do not choose.

    ``docker stack deploy`` names the files of one secret in a new order each time, and
    ``docker service update`` sorts the mounts and others.
    """
    dns = spec.container.dns_config or DnsConfig()
    container = replace(
        spec.container,
        dns_config=replace(dns, nameservers=tuple(filter(is_name_server, dns.nameservers))),
        image=familiar_image_name(spec.container.image),
        secrets=tuple(sorted(spec.container.secrets, key=repr)),
        configs=tuple(sorted(spec.container.configs, key=repr)),
        mounts=tuple(sorted(spec.container.mounts, key=lambda mount: mount.target)),
        ulimits=tuple(sorted(spec.container.ulimits, key=lambda limit: limit.name)),
        groups=tuple(sorted(spec.container.groups)),
        capability_add=tuple(sorted(spec.container.capability_add)),
        capability_drop=tuple(sorted(spec.container.capability_drop)),
    )
    return _without_empty(
        msgspec.to_builtins(replace(spec, placement=None, container_spec=container))
    )


def _without_empty(part: object) -> object:
    """A part of a spec without the parts below it that are empty."""
    if isinstance(part, dict):
        children = ((key, _without_empty(value)) for key, value in part.items())
        return {key: value for key, value in children if value not in ({}, None)}
    if isinstance(part, list | tuple):
        return [item if isinstance(item, str) else _without_empty(item) for item in part]
    return part
