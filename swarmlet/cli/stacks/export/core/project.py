"""Builds the Compose file of an export: its services, and how they find and wait for each other."""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.cli.stacks.export.core import unpacking
from swarmlet.cli.stacks.export.core.container import container_keys
from swarmlet.cli.stacks.export.core.contents import Contents, Keys, Remarks, without_empty
from swarmlet.cli.stacks.export.core.differences import differences_of
from swarmlet.cli.stacks.export.core.mounts import MountTranslator
from swarmlet.model import allowed_clients, autoscaling, sidecars
from swarmlet.model.api.stacks import ExportedService, StackExport
from swarmlet.model.basic_labels import LINKS, ON_CHANGE, PULL, RERUN
from swarmlet.model.compose_names import CONTAINER_NAME_LABEL
from swarmlet.model.dependencies import Dependency, DependencyCondition, dependencies_in
from swarmlet.model.file_archives import ArchiveEntry
from swarmlet.model.naming import SLOT_TEMPLATE, STACK_LABEL
from swarmlet.model.networks import NODE_LOCAL, NetworkSpec
from swarmlet.model.publish_addresses import EVERYWHERE, publish_addresses
from swarmlet.model.schedules.labels import has_schedule
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.compose.nodes import node_of
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.problems import SourceFile, SourceLocation

#: The profile of the services that ``up`` does not start.
_MANUAL: Final = "manual"


class ExportedProject(NamedTuple):
    compose_file: str
    #: The script of :mod:`.unpacking`; "" if there is nothing for it to do.
    script: str
    files: list[ArchiveEntry]
    remarks: Remarks


def translate(stack: str, export: StackExport, contents: Contents) -> ExportedProject:
    """Translate an exported stack into a Compose project.

    Raises ValueError if a secret that should be an archive is not one.
    """
    return _Translator(stack, export, contents).project()


class _Translator:
    def __init__(self, stack: str, export: StackExport, contents: Contents) -> None:
        self._stack = stack
        self._export = export
        self._contents = contents
        self._remarks = Remarks()
        self._mounts = MountTranslator(contents, self._remarks)
        self._networks: Keys = {}
        self._services = {service.spec.name: service for service in export.services}
        self._taken = {self._short(name) for name in self._services}
        #: For each service of the stack, the names of the Compose services that it becomes.
        self._names = {name: self._names_for(each.spec) for name, each in self._services.items()}
        has_files = any(replica.files for each in export.services for replica in each.replicas)
        self._unpacker = self._unused_name("unpack") if has_files or contents.volumes else ""

    def project(self) -> ExportedProject:
        contents = self._contents
        missing = self._remarks.missing
        missing += (f"image {name}: {why}" for name, why in contents.missing_images.items())
        missing += (f"volume {name}: {why}" for name, why in contents.missing_volumes.items())
        services: Keys = {}
        for service in self._export.services:
            for line in differences_of(service.spec):
                self._note(service.spec, line)
            for index, name in enumerate(self._names[service.spec.name]):
                services[name] = self._service(service, index)
        script = ""
        if self._unpacker:
            services[self._unpacker] = unpacking.unpack_service(contents)
            script = unpacking.unpack_script(
                contents.volumes, self._mounts.files, has_attributes=contents.has_attributes
            )
        root = without_empty(
            {"services": services, "networks": self._networks, "volumes": self._mounts.volumes}
        )
        name = re.sub(r"[^a-z0-9_-]", "-", self._stack.lower())
        text = dump_stack(node_of(root, SourceLocation(SourceFile(""))), as_compose=True)
        return ExportedProject(f'name: "{name}"\n{text}', script, self._mounts.files, self._remarks)

    def _service(self, service: ExportedService, index: int) -> Keys:
        spec = service.spec
        names = self._names[spec.name]
        replica = service.replicas[min(index, len(service.replicas) - 1)]
        image = self._contents.images.get(spec.image)
        scale = self._scale(spec) if len(names) == 1 else 1
        if image is None and spec.image not in self._contents.missing_images:
            self._note(spec, "its image is not in the folder, so Compose pulls it by its digest")
        if is_manual := self._is_manual(spec):
            self._note(spec, f"up does not start it; use docker compose run --rm {names[index]}")
        if spec.ports and index:
            self._note(spec, f"only {names[0]} publishes its ports")
        is_single = len(names) == scale == 1
        keys: Keys = {
            "image": image.name if image else spec.image,
            # A registry may have a stranger's image under the name of one that was built here.
            "pull_policy": "never" if image or PULL.read(spec.labels) else None,
            "container_name": spec.labels.get(CONTAINER_NAME_LABEL) if is_single else None,
            "profiles": [_MANUAL] if is_manual else None,
            "scale": scale if scale > 1 else None,
        }
        relations: Keys = {
            **self._mounts.keys_for(names[index], replica),
            "ports": None if index else [*_ports(spec)],
            **self._network_keys(spec, index),
            "links": [*self._links(spec)],
            "depends_on": self._depends_on(spec),
        }
        return (
            without_empty(keys) | container_keys(spec, replica.container) | without_empty(relations)
        )

    def _note(self, spec: ServiceSpec, text: str) -> None:
        line = f"{self._short(spec.name)}: {text}"
        if line not in self._remarks.differences:
            self._remarks.differences.append(line)

    # --- names and replicas ---------------------------------------------------------------------

    def _short(self, name: str) -> str:
        short = name.removeprefix(f"{self._stack}_")
        return name if short in self._services else short

    def _unused_name(self, name: str) -> str:
        while name in self._taken:
            name += "_"
        self._taken.add(name)
        return name

    def _main(self, spec: ServiceSpec) -> ServiceSpec:
        """The main service of a sidecar; any other service itself."""
        main = self._services.get(sidecars.main_name(spec))
        return main.spec if main else spec

    def _names_for(self, spec: ServiceSpec) -> list[str]:
        """The Compose names for a service: one, or one per replica if the replicas differ."""
        main = self._main(spec)
        group = [each for each in self._export.services if self._main(each.spec).name == main.name]
        count = max(len(each.replicas) for each in group)
        aliases = {alias for network in main.effective_networks for alias in network.aliases}
        aliases.discard(f"{self._stack}-{self._short(main.name)}-{SLOT_TEMPLATE}")
        if len(group) > 1 or any(SLOT_TEMPLATE in alias for alias in aliases):
            count = max(count, main.replicas)
        short = self._short(spec.name)
        if count == 1:
            return [short]
        return [self._unused_name(f"{short}-{number}") for number in range(1, count + 1)]

    def _scale(self, spec: ServiceSpec) -> int:
        replicas = max(self._main(spec).replicas, 1)
        has_fixed_port = spec.is_in_host_network or any(port.published_port for port in spec.ports)
        if replicas > 1 and has_fixed_port:
            self._note(
                spec, f"it has 1 replica instead of {replicas}, which could not share a port"
            )
            return 1
        return replicas

    # --- starts ---------------------------------------------------------------------------------

    def _is_manual(self, spec: ServiceSpec) -> bool:
        """Whether ``up`` must not start a service: a job could change the data a second time."""
        spec = self._main(spec)
        if has_schedule(spec.labels) or sidecars.is_sidecar(spec):
            return True
        if spec.is_job:
            needs = (n for s in self._export.services for n in dependencies_in(s.spec.labels))
            is_awaited = any(need.service == spec.name for need in needs)
            return not is_awaited or RERUN.read(spec.labels) == ON_CHANGE
        may_be_asleep = autoscaling.MIN.name in spec.labels or autoscaling.MAX.name in spec.labels
        return not (spec.is_global or spec.replicas or may_be_asleep)

    def _depends_on(self, spec: ServiceSpec) -> Keys:
        entries: Keys = {}
        if self._unpacker:
            entries[self._unpacker] = {"condition": DependencyCondition.COMPLETED.value}
        needs = list(dependencies_in(spec.labels))
        if sidecars.START.read(spec.labels) == sidecars.HEALTHY:
            needs.append(Dependency(sidecars.main_name(spec), DependencyCondition.HEALTHY))
        for need in needs:
            other = self._services.get(need.service)
            if other is None or self._is_manual(other.spec):
                continue
            condition = need.condition
            if condition is DependencyCondition.HEALTHY and not self._has_health_check(other.spec):
                condition = DependencyCondition.STARTED  # or Compose would refuse to start it
                self._note(spec, f"it waits only for the start of {self._short(need.service)}")
            entry: Keys = {"condition": condition.value}
            if not need.required:
                entry["required"] = False
            entries.update(dict.fromkeys(self._names[need.service], entry))
        return entries

    def _has_health_check(self, spec: ServiceSpec) -> bool:
        check = spec.task_template.container.healthcheck
        if check and check.test:
            return check.test[0] != "NONE"
        image = self._contents.images.get(spec.image)
        return image is not None and image.has_health_check

    # --- networks -------------------------------------------------------------------------------

    def _network_keys(self, spec: ServiceSpec, index: int) -> Keys:
        if main := sidecars.main_name(spec):
            # Without its main service, which may be a VPN, it gets no way out.
            names = self._names.get(main)
            return {"network_mode": f"service:{names[index]}" if names else "none"}
        is_split = len(self._names[spec.name]) > 1
        short = self._short(spec.name)
        attachments: Keys = {}
        for attachment in spec.effective_networks:
            if attachment.target in NODE_LOCAL:
                return {"network_mode": attachment.target}
            aliases = {spec.name, f"tasks.{spec.name}", f"tasks.{short}"}
            for alias in attachment.aliases:
                if is_split or spec.replicas <= 1 or SLOT_TEMPLATE not in alias:
                    aliases.add(alias.replace(SLOT_TEMPLATE, str(index + 1)))
            attachments[self._network(spec, attachment.target)] = {"aliases": sorted(aliases)}
        return {"networks": attachments} if attachments else {"network_mode": "bridge"}

    def _network(self, spec: ServiceSpec, target: str) -> str:
        """Declare a network of a service, and return its key."""
        network = self._export.networks.get(target) or NetworkSpec(name=target)
        key = network.name.removeprefix(f"{self._stack}_")
        if network.labels.get(STACK_LABEL) != self._stack:
            key = f"shared-{network.name}"
            self._note(spec, f"it no longer reaches other stacks in the network {network.name}")
        self._networks[key] = without_empty({"internal": network.internal})
        return key

    def _links(self, spec: ServiceSpec) -> Iterator[str]:
        awaited = {need.service for need in dependencies_in(spec.labels)}
        specs = {name.lower(): service.spec for name, service in self._services.items()}
        for alias, target in LINKS.get(spec.labels, ()):
            other = specs.get(target)
            networks = other.effective_networks if other else ()
            if any(alias in map(str.lower, network.aliases) for network in networks):
                continue
            # Under Compose a link is also a dependency, and a new one could close a cycle.
            if other and other.name in awaited and not self._is_manual(other):
                yield f"{self._names[other.name][0]}:{alias}"
            else:
                self._note(spec, f"the name {alias} no longer leads to {target}")


def _ports(spec: ServiceSpec) -> Iterator[str]:
    for port in spec.ports:
        protocol, published = port.key
        inner = f"{port.target_port}/{protocol}"
        addresses = publish_addresses(spec.labels, port.key)
        if allowed_clients.ALLOW.name in spec.labels:  # or everybody would be let in
            yield f"127.0.0.1:{published or ''}:{inner}"
        elif addresses == EVERYWHERE:
            yield f"{published}:{inner}" if published else inner
        else:
            yield from (f"{address}:{published or ''}:{inner}" for address in addresses.shown)
