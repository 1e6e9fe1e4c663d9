"""Decides which node's copy of each volume and bind mount is imported, and to which node."""

import posixpath
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from swarmlet.cli.swarm_import.core.facts import (
    DataPlace,
    DataTransfer,
    ImportFinding,
    ImportSurvey,
    MachineFacts,
    differs,
    refused,
)
from swarmlet.cli.swarm_import.core.nodes import NodeMap, find_nodes
from swarmlet.cli.swarm_import.core.swarm import SwarmService, constraints_of
from swarmlet.errors import SwarmletError
from swarmlet.model.access.viewer_socket import DOCKER_SOCKETS
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import format_bytes
from swarmlet.model.specs import Platform
from swarmlet.model.system_paths import is_system_path, is_within
from swarmlet.model.template_expansion import TemplateContext, expand_text
from swarmlet.model.templates import TemplateScope

#: The value of ``--volume`` that leaves data behind.
NOWHERE: Final = "none"

#: The slots whose volumes are searched, beyond those that a service has now.
_SPARE_SLOTS: Final = 64

#: A container's writable layer above this size holds files, not only its mount points.
_OWN_FILES: Final = 1 << 16


def is_plain(volume: Json) -> bool:
    """Whether an engine's volume is a folder of the engine."""
    return volume["Driver"] == "local" and not volume.get("Options")


def bound_path(options: Json) -> str:
    """The path that a volume's driver options bind; "" for other storage."""
    is_bind = not {"bind", "rbind"}.isdisjoint((options or {}).get("o", "").split(","))
    return posixpath.normpath(options.get("device", "/")) if is_bind else ""


def mount_source(service: SwarmService, mount: Json, node: ApiNode, slot: int) -> str:
    """The volume or path of a mount for a node and slot; "" if the data does not outlive a task."""
    source, kind = mount.get("Source", ""), mount.get("Type") or "bind"
    if kind not in {"volume", "bind"} or ".Task.ID" in source or ".Task.Name" in source:
        return ""
    if "{{" in source:
        context = TemplateContext(
            service_id=service.id,
            service_name=service.name,
            labels=service.spec.get("Labels") or {},
            node_id=node.id,
            hostname=node.name,
            platform=Platform(),
            task_id="",
            task_name="",
            slot=slot,
        )
        try:
            source = expand_text(source, TemplateScope(context.fields))
        except SwarmletError:
            return ""  # the cluster's validation reports it
    return str(source if kind == "volume" or not source else posixpath.normpath(source))


def slots_of(service: SwarmService, mount: Json) -> Sequence[int]:
    """The slots for which a mount may have data."""
    if service.is_global:
        return (0,)
    is_per_slot = ".Task.Slot" in mount.get("Source", "")
    return range(1, service.replicas + _SPARE_SLOTS) if is_per_slot else (1,)


def writers(containers: Iterable[Json], place: DataPlace) -> Iterator[Json]:
    """The running containers that can write to a volume or below a path."""
    for container in containers:
        mounts = [mount for mount in container.get("Mounts") or () if mount.get("RW")]
        if any(
            is_within(mount.get("Source", ""), place.name)
            if place.is_path
            else mount.get("Name") == place.name
            for mount in mounts
        ):
            yield container


def has_own_files(container: Json) -> bool:
    """Whether a container in the engine's list with sizes has written outside its volumes."""
    return bool(container.get("SizeRw", 0) > _OWN_FILES)


def service_id_of(container: Json) -> str:
    """The ID of the service of a container in the engine's list; "" for a plain container."""
    return str((container.get("Labels") or {}).get("com.docker.swarm.service.id", ""))


def container_name(container: Json) -> str:
    return str(container["Names"][0]).lstrip("/")


@dataclass
class _Use:
    """How services mount one volume or path. All nodes are the Swarm's."""

    services: dict[str, SwarmService] = field(default_factory=dict)
    #: The name in the cluster, by node.
    new_names: dict[str, str] = field(default_factory=dict)
    #: The nodes on which tasks of replicated services have it open, and those of global services.
    live: set[str] = field(default_factory=set)
    live_global: set[str] = field(default_factory=set)
    #: The service and slot of each task that needs the data on its node.
    slots: set[tuple[str, int]] = field(default_factory=set)
    is_per_node: bool = False
    is_written: bool = False
    #: The driver and options in the mount itself.
    driver: Json = None


class DataPlanner:
    """Plans the data of services.

    ``definitions`` has the volumes on shared storage that each node of the cluster needs.
    ``start_nodes`` has, for services whose data is not pinned, the nodes on which they start.
    """

    def __init__(
        self, survey: ImportSurvey, nodes: NodeMap, services: Sequence[SwarmService]
    ) -> None:
        self._survey, self._nodes, self._swarm = survey, nodes, survey.swarm
        self._services = services
        self._uses: defaultdict[str, _Use] = defaultdict(_Use)
        self.transfers: list[DataTransfer] = []
        self.definitions: dict[DataPlace, Json] = {}
        self.start_nodes: dict[str, tuple[str, ...]] = {}
        self.findings: list[ImportFinding] = []
        for service in services:
            for mount in service.mounts:
                self._add_mount(service, mount)
        for name in sorted(name for name in self._uses if not name.startswith("/")):
            self._plan_volume(name, self._uses[name])
        for path in sorted(name for name in self._uses if name.startswith("/")):
            self._plan_path(path, self._uses[path])
        for service in services:
            self._plan_start(service)
        self._check_room()
        self._report_rest()

    def _names(self, node_ids: Iterable[str]) -> str:
        return ", ".join(sorted(map(self._swarm.name_of, node_ids)))

    def _node(self, new: str) -> str:
        return f"node {self._survey.cluster.nodes[new].name}"

    def _refuse(self, subject: str, text: str) -> None:
        self.findings.append(refused(subject, text))

    # --- what services mount --------------------------------------------------------------------

    def _add_mount(self, service: SwarmService, mount: Json) -> None:
        source, subject = mount.get("Source", ""), f"service {service.name}"
        if ".Service.ID" in source:
            self._refuse(subject, f"the name {source} would change with the service's new ID")
        is_per_slot = ".Task.Slot" in source and not service.is_global
        if is_per_slot and any(slot > service.replicas for slot, _ in service.places):
            highest = service.places[-1][0]
            self._refuse(subject, f"its slots have gaps; scale it to {highest} to keep their data")
        for old, node in self._swarm.nodes.items():
            new = self._survey.cluster.nodes[self._nodes.target[old]]
            for slot in slots_of(service, mount):
                if not (name := mount_source(service, mount, node, slot)):
                    continue
                use = self._uses[name]
                use.services[service.name] = service
                use.new_names[old] = mount_source(service, mount, new, slot)
                use.is_per_node |= service.is_global or ".Node." in source
                use.is_written |= not mount.get("ReadOnly")
                use.driver = use.driver or (mount.get("VolumeOptions") or {}).get("DriverConfig")
                if not service.is_global and ".Node." not in source:
                    use.slots.add((service.name, slot if is_per_slot else 0))
                if any(n == old and (s == slot or not is_per_slot) for s, n in service.places):
                    (use.live_global if service.is_global else use.live).add(old)

    # --- volumes --------------------------------------------------------------------------------

    def _plan_volume(self, name: str, use: _Use) -> None:
        held = {n: f.volumes[name] for n, f in self._survey.old.items() if name in f.volumes}
        in_use = [held[node] for node in sorted(use.live | use.live_global) if node in held]
        driver = use.driver or {}
        declared = {"Driver": driver.get("Name") or "local", "Options": driver.get("Options")}
        model = next(iter(in_use or held.values()), declared)
        if not is_plain(model):
            self._plan_storage(name, use, model)
            return
        filled = {node for node, v in held.items() if is_plain(v) and v["kind"] == "data"}
        chosen = self._choose(name, use, filled)
        own = use.live_global | (filled & use.new_names.keys() if use.is_per_node else set())
        pins = len(chosen) == 1 and bool(use.slots) and is_plain(declared)
        for node in sorted((chosen | own) & held.keys()):
            self._add(DataPlace(node, name), use, held[node], pins=pins and node in chosen)
        if left := filled - chosen - own:
            text = f"the Swarm's {self._names(left)} has other data of this name, which stays there"
            self.findings.append(differs(f"volume {name}", text))
        if len(chosen) > 1:
            text = f"{self._names(chosen)} each have their own; tasks start there, but may move"
            self.findings.append(differs(f"volume {name}", text))

    def _choose(self, name: str, use: _Use, filled: set[str]) -> set[str]:
        """The nodes whose copy of a volume is imported for replicated services. Never guesses."""
        subject, unreached = f"volume {name}", self._survey.unreached.keys()
        advice = f"choose with --volume {name}=NODE, or ={NOWHERE} to start empty"
        if choice := self._survey.choices.volumes.get(name):
            chosen = set(find_nodes(self._swarm.nodes, choice)) & filled
            if choice != NOWHERE and len(chosen) != 1:
                self._refuse(subject, f"no data of it was found on a node {choice}")
            return chosen
        ran_on = {n for s in use.services.values() if not s.is_global for n in s.history}
        is_needed = any(slot <= use.services[s].replicas for s, slot in use.slots)
        doubtful = unreached & (use.live | use.live_global | (ran_on if is_needed else set()))
        if is_needed and not (use.live or filled):
            doubtful = set(unreached)
        if doubtful:
            where = f"its data may be on {self._names(doubtful)}, which was not examined"
            self._refuse(subject, f"{where}; make that node ready and active, or {advice}")
        if use.live or not use.slots:
            return use.live
        if len(filled) > 1:
            self._refuse(subject, f"no task runs, and {self._names(filled)} have data; {advice}")
            return set()
        return filled

    def _plan_storage(self, name: str, use: _Use, volume: Json) -> None:
        """Plan a volume with a driver or options: its definition is copied, not its data."""
        subject, options = f"volume {name}", volume.get("Options") or {}
        device, live = options.get("device", ""), use.live | use.live_global
        moves = any(not self._survey.is_same_machine(old, self._nodes.target[old]) for old in live)
        if path := bound_path(options):
            bound = self._uses[path]
            bound.services |= use.services
            bound.live |= live
            bound.is_written |= use.is_written
        elif moves and device.startswith("/dev/") and name not in self._survey.choices.volumes:
            text = f"the disk {device} is not copied; --volume {name}={NOWHERE} leaves it to you"
            self._refuse(subject, text)
        elif options.get("type") != "tmpfs" and (moves or not live):
            storage = device or f"the storage of the plugin {volume['Driver']}"
            text = f"its data is not copied: the cluster's nodes must reach {storage}"
            self.findings.append(differs(subject, text))
        body = {"Driver": volume["Driver"], "DriverOpts": options}
        for new in sorted(self._nodes.target[old] for old in live):
            plugins = self._survey.new.get(new, MachineFacts()).plugins
            if volume["Driver"].removesuffix(":latest") not in {"local", *plugins}:
                self._refuse(subject, f"install the plugin {volume['Driver']} on {self._node(new)}")
        for new, facts in self._survey.new.items():
            existing, place = facts.volumes.get(name), DataPlace(new, name)
            is_swarms = facts.swarm_node_id in self._swarm.nodes
            if (
                existing is None
                and "Name" in volume
                and body["Driver"] in {"local", *facts.plugins}
            ):
                self.definitions[place] = body | {"Name": name, "Labels": volume.get("Labels")}
            elif (
                existing and not is_swarms and (existing.get("Options") or {}) != body["DriverOpts"]
            ):
                self._refuse(subject, f"{self._node(new)} has one with other options; remove it")

    # --- bind mounts ----------------------------------------------------------------------------

    def _plan_path(self, path: str, use: _Use) -> None:
        subject, live = f"path {path}", use.live | use.live_global
        if self._survey.choices.volumes.get(path) == NOWHERE:
            return
        keep = f"--volume {path}={NOWHERE} leaves the path to you"
        if (doubtful := live & self._survey.unreached.keys()) and not is_system_path(path):
            self._refuse(subject, f"{self._names(doubtful)} was not examined; {keep}")
        for old in sorted(self._survey.old, key=lambda node: (node not in live, node)):
            source = DataPlace(old, path)
            target = DataPlace(self._nodes.target[old], use.new_names.get(old, path))
            here = self._survey.old[old].paths.get(path, {"kind": "missing"})
            kind, is_same = here["kind"], self._is_same(source, target, here)
            if kind == "missing" or is_system_path(path):
                if kind in {"data", "shared"} and not is_same:
                    self.findings.append(differs(subject, "it is the system's, and is not copied"))
                continue
            is_used = old in live and use.is_written
            is_spare = not is_used and any(t.target == target for t in self.transfers)
            there, where = self._existing(target)["kind"], self._node(target.node_id)
            is_free = there in {"missing", "empty"} or target in self._survey.record.places
            if not is_spare and (is_same or (is_free and kind in {"data", "empty"})):
                self._add(source, use, here, pins=False)
            elif not is_spare and old in live and is_free:
                self._refuse(subject, f"it is shared storage or a device; provide it on {where}")
            elif is_used and kind == "data":
                self._refuse(subject, f"{where} has other content; move that away, or {keep}")
            elif kind != "empty" and not is_same:
                text = f"that of {self._names([old])} is not copied: {where} has its own"
                self.findings.append(differs(subject, text))

    def _check_paths(self, service: SwarmService, needed: set[str]) -> None:
        """Refuse a service whose tasks would lack a path, on ``needed`` nodes or on all others."""
        constraints, arriving = constraints_of(service.spec), {t.target for t in self.transfers}
        nodes = [new for new in self._survey.new if self._nodes.admits(new, constraints)]
        nodes = [new for new in nodes if new in needed or service.is_global or not needed]
        for mount in service.mounts:
            is_created = (mount.get("BindOptions") or {}).get("CreateMountpoint")
            source = mount.get("Source", "")
            if is_created or ".Task." in source or source in DOCKER_SOCKETS:
                continue
            places = (
                DataPlace(new, mount_source(service, mount, self._survey.cluster.nodes[new], 1))
                for new in nodes
            )
            lacking = [p for p in places if p.is_path and self._existing(p)["kind"] == "missing"]
            lacking = [place for place in lacking if place not in arriving]
            if service.is_global or needed or len(lacking) == len(nodes):
                for place in lacking:
                    text = f"{self._node(place.node_id)} lacks its {place.title}; provide it there"
                    self._refuse(f"service {service.name}", f"{text}, or use --skip")

    # --- the place in the cluster ---------------------------------------------------------------

    def _existing(self, place: DataPlace) -> Json:
        facts = self._survey.new.get(place.node_id, MachineFacts())
        absent = {"kind": "missing", "free": facts.free, "size": 0}
        return (facts.paths if place.is_path else facts.volumes).get(place.name, absent)

    def _is_same(self, source: DataPlace, target: DataPlace, data: Json) -> bool:
        """Whether both places are one folder, also for two engines on one machine."""
        if self._survey.is_same_machine(source.node_id, target.node_id):
            return source.name == target.name
        return "identity" in data and data["identity"] == self._existing(target).get("identity")

    def _add(self, source: DataPlace, use: _Use, data: Json, *, pins: bool) -> None:
        old = source.node_id
        target = DataPlace(self._nodes.target[old], use.new_names.get(old, source.name))
        copies = not self._is_same(source, target, data)
        if reason := self._obstacle(source, target, copies=copies):
            self._refuse(source.title, reason)
        elif copies and use.is_written and data["size"] > data["free"]:
            text = "its disk is over half full, so a failed import may not keep the former data"
            self.findings.append(differs(source.title, text))
        transfer = DataTransfer(
            source=source,
            target=target,
            copies=copies,
            pins=pins,
            is_written=use.is_written,
            size=data["size"],
            services=tuple(sorted(use.services)),
            labels=data.get("Labels") or {},
        )
        self.transfers.append(transfer)

    def _obstacle(self, source: DataPlace, target: DataPlace, *, copies: bool) -> str:
        survey, where = self._survey, self._node(target.node_id)
        if target.node_id not in survey.new:
            return f"{where} is not ready and active"
        if other := next((t for t in self.transfers if t.target == target), None):
            both = self._names([source.node_id, other.source.node_id])
            return f"{where} would get the data of {both}; give each its own node with --node"
        if users := survey.cluster.volume_users.get(target.name):
            return f"{', '.join(sorted(users))} in the cluster uses a volume of this name"
        if not copies:
            return ""
        is_free = self._existing(target)["kind"] in {"missing", "empty"}
        if not is_free and target not in survey.record.places:
            return f"{where} has other data of this name; remove it, or choose another with --node"
        moving = {service.id for service in self._services}
        names = [
            container_name(container)
            for container in writers(survey.old[source.node_id].containers, source)
            if service_id_of(container) not in moving
        ]
        return f"the container {names[0]} writes to it, and is not imported" if names else ""

    def _plan_start(self, service: SwarmService) -> None:
        subject = f"service {service.name}"
        own = [t for t in self.transfers if service.name in t.services]
        pinned: defaultdict[int, set[str]] = defaultdict(set)
        for transfer in filter(lambda t: t.pins, own):
            for name, slot in self._uses[transfer.source.name].slots:
                if name == service.name and slot <= service.replicas:
                    pinned[slot].add(transfer.target.node_id)
        pinned_names = {t.source.name for t in own if t.pins}
        loose = [
            t.source.name
            for t in own
            if not t.source.is_path and self._uses[t.source.name].slots
            if t.source.name not in pinned_names
        ]
        common = pinned.get(0, set())
        if pinned and (loose or any(len(nodes | common) > 1 for nodes in pinned.values())):
            text = "a task's volumes are on different nodes; choose with --volume NAME=NODE"
            self._refuse(subject, text)
        needed = {node for nodes in pinned.values() for node in nodes}
        if own and not pinned:
            needed = {self._nodes.target[old] for _, old in service.places}
            if not service.is_global:
                self.start_nodes[service.name] = tuple(sorted(needed))
        for new in sorted(needed):
            if not self._nodes.admits(new, constraints_of(service.spec)):
                text = f"its constraints exclude {self._node(new)}, which gets its data"
                self._refuse(subject, text)
        if service.places:
            self._check_paths(service, needed)

    def _check_room(self) -> None:
        needed: Counter[tuple[str, int]] = Counter()
        for transfer in filter(lambda t: t.copies, self.transfers):
            there = self._existing(transfer.target)
            reused = 0 if transfer.target in self._survey.record.written else there["size"]
            facts = self._survey.new.get(transfer.target.node_id, MachineFacts())
            free = there["free"] if transfer.target.is_path else facts.free
            needed[transfer.target.node_id, free] += transfer.size - reused
        for (new, free), size in needed.items():
            if size > free:
                text = f"it needs {format_bytes(size)}, and has {format_bytes(free)} free"
                self._refuse(self._node(new), text)

    def _report_rest(self) -> None:
        """Report unknown ``--volume`` names, and the data that the import leaves behind."""
        taken = self._uses.keys() | {t.source.name for t in self._survey.record.transfers}
        for name in self._survey.choices.volumes.keys() - taken:
            self._refuse(f"--volume {name}", "no service mounts this")
        names = {service.id: service.name for service in self._services}
        for old, facts in self._survey.old.items():
            tasks = [(names[i], c) for c in facts.containers if (i := service_id_of(c)) in names]
            for service in (name for name, task in tasks if has_own_files(task)):
                text = "a task has written files outside its volumes, which a new task does not get"
                self.findings.append(differs(f"service {service}", text))
            unnamed = {
                mount["Name"]: (service, mount["Destination"])
                for service, container in tasks
                for mount in container.get("Mounts") or ()
                if mount.get("Name") and mount["Name"] not in taken
            }
            filled = {name for name, v in facts.volumes.items() if v["kind"] == "data"} - taken
            for service, folder in sorted(unnamed[name] for name in filled & unnamed.keys()):
                text = f"{folder} is an anonymous volume, which a new task does not get"
                self.findings.append(differs(f"service {service}", text))
            unused = sorted(name for name in filled - unnamed.keys() if len(name) != 64)
            if unused and not self._survey.is_same_machine(old, self._nodes.target[old]):
                text = f"volumes that no imported service mounts stay: {', '.join(unused)}"
                self.findings.append(differs(f"node {self._swarm.name_of(old)}", text))
