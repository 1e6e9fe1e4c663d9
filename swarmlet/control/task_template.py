"""Decides which tasks are up to date: those equal to what their service would create now.

Specs are compared by value, as in swarmkit: after a change back (a rollback, yesterday's stack
file) a task that was never replaced is left alone. So is a task whose placement alone differs
(constraints, preferences, platforms), if its node meets the new one. Differences between clients do
not count: the order of secrets and configs, empty parts (``Resources: {}``), ``busybox:latest`` for
``busybox``, and the names of a stack's files. Nor does a name server that is not an address: older
versions stored it but never showed it, so the next change of the spec drops it.
"""

from collections import defaultdict
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from swarmlet.control.filters import is_eligible
from swarmlet.model.kept_containers import recreations
from swarmlet.model.naming import VERSION_LABEL, familiar_image_name
from swarmlet.model.networks import is_ip_address
from swarmlet.model.objects import Config, Secret, Service, Task
from swarmlet.model.secret_files import UNPACK
from swarmlet.model.specs import DnsConfig, SecretReference, ServiceSpec, TaskSpec
from swarmlet.state.store import StoreView


class TaskTemplate:
    """Compares tasks with their service's current template, and caches the result by version."""

    def __init__(self, view: StoreView, service: Service) -> None:
        self._view = view
        self._service = service
        self._identical: dict[int, bool] = {}
        self._equivalent: dict[int, bool] = {}

    def is_up_to_date(self, task: Task) -> bool:
        """Whether a task is up to date; for a job, whether it is of the current execution."""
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
        """How many of these tasks are up to date. Usually one task of each version is compared."""
        versions: defaultdict[int, list[Task]] = defaultdict(list)
        for task in tasks:
            versions[task.spec_version].append(task)
        total = len(versions.pop(self._service.spec_version, ()))
        for group in versions.values():
            by_node = not self._is_identical(group[0]) and self._is_equivalent(group[0])
            if by_node:  # only the placement differs, so the answer depends on each task's node
                total += sum(map(self.is_up_to_date, group))
            elif self.is_up_to_date(group[0]):
                total += len(group)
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
            actual = _with_equal_files(self._view, task.spec, self._service.spec.template)
            is_same = _without_placement(actual) == desired
            self._equivalent[version] = is_same and self._has_same_endpoint(task)
        return self._equivalent[version]

    def _has_same_endpoint(self, task: Task) -> bool:
        """Whether a task has the service's ports, and is in its networks."""
        service = self._service
        return task.ports == service.ports and self._networks_of(task) == self._networks_of(service)

    def _networks_of(self, owner: Task | Service) -> set[tuple[str, tuple[str, ...]]]:
        """The networks and aliases of a task or service. All ingress networks count as the same."""
        pairs = (
            (self._view.network(attachment.network_id), attachment)
            for attachment in owner.attachments
        )
        return {
            ("" if network and network.spec.ingress else attachment.network_id, attachment.aliases)
            for network, attachment in pairs
        }


def makes_same_containers(first: ServiceSpec, second: ServiceSpec) -> bool:
    """Whether two specs create the same containers, ignoring placement, networks and ports."""
    left, right = (_without_placement(replace(s.template, networks=())) for s in (first, second))
    return left == right


def is_same_container(old: Task, new: Task) -> bool:
    """Whether the container of one task can serve as that of another."""
    if old.spec != new.spec and _definition(old.spec) != _definition(new.spec):
        return False
    return old.ports == new.ports and _network_ids(old) == _network_ids(new)


def fits_service(task: Task, service: Service) -> bool:
    """Whether a service has not been redefined since a task got its container."""
    return _definition(task.spec) == _definition(service.spec.template)


def _network_ids(task: Task) -> set[str]:
    return {attachment.network_id for attachment in task.attachments}


def _definition(spec: TaskSpec) -> object:
    """A task's spec without its restarts and its archives' contents, which each start unpacks."""
    secrets = tuple(map(_without_contents, spec.container.secrets))
    container = replace(spec.container, secrets=secrets)
    return _without_placement(
        replace(spec, container_spec=container, force_update=recreations(spec))
    )


def _without_contents(reference: SecretReference) -> SecretReference:
    if reference.file is None or not reference.file.mode & UNPACK:
        return reference
    return replace(reference, secret_id="", secret_name="")


def is_sent_again(view: StoreView, old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether a spec asks for the same tasks, as when Docker's client deploys an unchanged file.

    That client drops the labels that swarmlet has added, and has its own names for secrets.
    """
    if not new.labels.items() <= old.labels.items():
        return False
    template = _with_equal_files(view, old.template, new.template)
    if not makes_same_containers(replace(old, task_template=template), new):
        return False
    # The platforms only tell whether a client has asked the registry.
    before, after = (replace(s.template.effective_placement, platforms=()) for s in (old, new))
    return before == after and old.mode == new.mode and has_same_endpoint(old, new)


def _with_equal_files(view: StoreView, spec: TaskSpec, desired: TaskSpec) -> TaskSpec:
    """The spec with each secret and config replaced by the desired spec's equal one, if any.

    For one file of a stack, swarmlet creates ``NAME.DIGEST`` and Docker's client creates ``NAME``.
    """
    container = spec.container
    wanted = desired.container
    if (container.secrets, container.configs) == (wanted.secrets, wanted.configs):
        return spec
    secret_of = {_content_key(view.secrets.get(r.secret_id)): r for r in wanted.secrets}
    config_of = {_content_key(view.configs.get(r.config_id)): r for r in wanted.configs}
    secret_of.pop(None, None)
    config_of.pop(None, None)
    secrets = tuple(
        replace(secret_of.get(_content_key(view.secrets.get(r.secret_id)), r), file=r.file)
        for r in container.secrets
    )
    configs = tuple(
        replace(config_of.get(_content_key(view.configs.get(r.config_id)), r), file=r.file)
        for r in container.configs
    )
    return replace(spec, container_spec=replace(container, secrets=secrets, configs=configs))


def _content_key(file: Secret | Config | None) -> tuple[str, bytes, bool] | None:
    """The key by which secrets or configs are equal: the name without a digest, and the content."""
    if file is None:
        return None
    name = file.spec.labels.get(VERSION_LABEL, file.spec.name)
    return name, file.data, file.spec.templating is not None


def has_same_endpoint(first: ServiceSpec, second: ServiceSpec) -> bool:
    """Whether two specs have the same ports and networks, however clients spell them."""
    return _endpoint_key(first) == _endpoint_key(second)


def _endpoint_key(spec: ServiceSpec) -> object:
    ports = {(*port.key, port.target_port, port.publish_mode == "host") for port in spec.ports}
    return ports, {(net.target, frozenset(net.aliases)) for net in spec.effective_networks}


def _without_placement(spec: TaskSpec) -> object:
    """A task spec in a normal form for comparison: no placement, no empty parts, sorted lists.

    ``docker stack deploy`` names the files of one secret in a new order each time, and
    ``docker service update`` sorts the mounts and others.
    """
    dns = spec.container.dns_config or DnsConfig()
    container = replace(
        spec.container,
        dns_config=replace(dns, nameservers=tuple(filter(is_ip_address, dns.nameservers))),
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
