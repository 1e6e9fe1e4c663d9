"""Plans the import of a Compose project: its node, the data to copy, and any obstacles.

The stack's specs name the targets. A container's mount at the same path names the source.
"""

import posixpath
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.cli.swarm_import.core import data
from swarmlet.cli.swarm_import.core.facts import (
    ClusterState,
    DataPlace,
    DataTransfer,
    ImportChoices,
    ImportFinding,
    ImportRecord,
    MachineFacts,
    differs,
    refused,
)
from swarmlet.cli.swarm_import.core.nodes import find_nodes, meets
from swarmlet.cli.swarm_import.core.project import SOURCE, ProjectContainer, source_of
from swarmlet.cli.swarm_import.core.project_drift import drifted_keys, drifted_mounts
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.compose_projects import PROJECT_LABEL
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.quantities import format_bytes
from swarmlet.model.specs import Mount, ServiceSpec
from swarmlet.model.system_paths import is_system_path
from swarmlet.model.volumes.anchors import anchor_of, is_anchor
from swarmlet.stack.compose.paths import is_path_volume

_SLOT: Final = "{{.Task.Slot}}"


class DataMove(NamedTuple):
    """A Compose project's volume or path, and the one in the cluster that gets its data."""

    source: str
    target: str
    is_written: bool
    #: The name in the volume, if the source is a file.
    file: str = ""
    labels: Mapping[str, str] = {}
    #: The driver and the options that the files give the volume.
    storage: Json = None


class ProjectDefinition(NamedTuple):
    """The services and mounted paths that a project's Compose files define, by service."""

    specs: Mapping[str, ServiceSpec]
    #: The paths beside the files that are volumes in the cluster.
    path_moves: Sequence[DataMove] = ()
    #: By service and target, the path beside the files that is mounted there; "" for any.
    local_mounts: Mapping[str, Mapping[str, str]] = {}
    #: The services that are built and have no ``image:``, so that each tool names their image.
    unnamed: frozenset[str] = frozenset()


class ProjectSurvey(NamedTuple):
    """All facts from which a project's import is planned. ``old`` has its images by ID."""

    name: str
    #: The host name of the project's machine, and its ID as a node of the cluster, if it is one.
    machine: str
    own_node: str
    containers: Sequence[ProjectContainer]
    definition: ProjectDefinition
    old: MachineFacts
    new: Mapping[str, MachineFacts]
    cluster: ClusterState
    record: ImportRecord
    choices: ImportChoices


def data_moves(
    definition: ProjectDefinition, containers: Sequence[ProjectContainer]
) -> list[DataMove]:
    """The data that an import must move, with each pair of a source and a target only once.

    A move counts as written if any service writes to it.
    """
    moves = list(definition.path_moves)
    for name, spec in definition.specs.items():
        own = [c for c in containers if c.service == name and not c.is_one_off]
        for mount in filter(_may_hold_data, spec.task_template.container.mounts):
            moves += _moves_of(mount, own, first_slot=0 if spec.is_job else 1)
    written = {move.source for move in moves if move.is_written}
    unique = {(move.source, move.target): move for move in moves}
    return [move._replace(is_written=move.source in written) for _, move in sorted(unique.items())]


def _may_hold_data(mount: Mount) -> bool:
    if mount.type not in {"bind", "volume"} or not mount.source or is_system_path(mount.source):
        return False
    return not (is_anchor(mount.source) or is_path_volume(mount.source))


def _moves_of(
    mount: Mount, containers: Sequence[ProjectContainer], *, first_slot: int
) -> Iterator[DataMove]:
    name = posixpath.normpath(mount.source)
    options = mount.volume_options
    driver = options.driver_config if options else None
    storage = {"Driver": driver.name or "local", "Options": driver.options} if driver else None
    labels = options.labels if options else {}
    move = DataMove(name, name, not mount.read_only, "", labels, storage)
    is_found = False
    for slot, container in enumerate(sorted(containers, key=lambda c: c.number), first_slot):
        if actual := container.mounts.get(posixpath.normpath(mount.target)):
            is_found = True
            yield move._replace(source=source_of(actual), target=name.replace(_SLOT, str(slot)))
    if not is_found and _SLOT not in name:
        yield move  # the data of a service whose container was removed


class ProjectPlan:
    """What the import of a project does. All its data goes to one ``node``.

    ``containers`` are those that the import stops, and ``services`` has them by the name of each
    service that it creates. ``definitions`` has the volumes that are created, but not filled.
    """

    def __init__(self, survey: ProjectSurvey) -> None:
        self.survey = survey
        self.findings: list[ImportFinding] = []
        self.containers = [c for c in survey.containers if self._is_taken(c)]
        self.services: dict[str, list[ProjectContainer]] = {}
        for container in sorted(self.containers, key=lambda c: c.number):
            if container.service in survey.definition.specs and not container.is_one_off:
                self.services.setdefault(container.service, []).append(container)
        self.node = self._choose_node()
        self.transfers: list[DataTransfer] = []
        self.definitions: dict[DataPlace, Json] = {}
        self._check_containers()
        for name, containers in self.services.items():
            self._check_service(name, containers)
        if not survey.record.started:
            self._plan_data()
        self.findings = list(dict.fromkeys(self.findings))

    @property
    def pinned(self) -> list[DataPlace]:
        """The volumes that the cluster must look for on the node, even if they are empty."""
        volumes = [transfer.target for transfer in self.transfers if transfer.pins]
        return volumes + [place for place in self.definitions if is_anchor(place.name)]

    def _refuse(self, subject: str, text: str) -> None:
        self.findings.append(refused(subject, text))

    def _note(self, subject: str, text: str) -> None:
        self.findings.append(differs(subject, text))

    @property
    def _node_name(self) -> str:
        return f"node {self.survey.cluster.nodes[self.node].name}"

    def _is_taken(self, container: ProjectContainer) -> bool:
        record = self.survey.record
        if record.started:
            return container.name in record.containers
        return container.service not in self.survey.choices.skipped

    def _choose_node(self) -> str:
        survey = self.survey
        begun = survey.record.nodes.get(SOURCE, "")
        for old, new in survey.choices.nodes.items():
            found = [n for n in find_nodes(survey.cluster.nodes, new) if n in survey.new]
            if old != survey.machine or len(found) != 1:
                text = f"give {survey.machine}=NODE, with a node that is ready and active"
                self._refuse(f"--node {old}={new}", text)
            elif begun not in {"", found[0]}:
                text = "the import has begun with another node; run it with --undo first"
                self._refuse(f"--node {old}={new}", text)
            else:
                return found[0]
        specs = [survey.definition.specs[name] for name in self.services]
        filled = {place.node_id for place in survey.record.places}

        def rank(node_id: str) -> tuple[bool, bool, int, bool, int]:
            suited = sum(_suits(survey.cluster.nodes[node_id], spec) for spec in specs)
            free = survey.new[node_id].free
            return node_id == begun, node_id == survey.own_node, suited, node_id in filled, free

        return max(sorted(survey.new), key=rank)

    # --- services ---------------------------------------------------------------------------------

    def _check_containers(self) -> None:
        survey = self.survey
        for name in survey.choices.skipped - {c.service for c in survey.containers}:
            self._refuse(f"--skip {name}", "the project has no such service")
        for container in self.containers:
            subject = f"container {container.name}"
            if survey.record.started and container.runs_now:
                self._refuse(subject, "it was imported, but runs again; stop it")
            elif container.is_one_off and container.runs_now:
                self._refuse(subject, "docker compose run has not ended; wait for it")
            elif container.before.runs and container.service not in survey.definition.specs:
                text = f"the files no longer have its service; --skip {container.service} leaves it"
                self._refuse(subject, text)
        for name, service in survey.cluster.services.items():
            is_of_stack = service.spec.labels.get(STACK_LABEL) == survey.name
            if is_of_stack and not survey.record.started:
                text = f"the cluster has one of this name; run swarmlet stack rm {survey.name}"
                self._refuse(f"stack {survey.name}", text)
            elif not is_of_stack and name in {s.name for s in survey.definition.specs.values()}:
                self._refuse(f"service {name}", "the cluster has one of this name; remove that")

    def _check_service(self, name: str, containers: Sequence[ProjectContainer]) -> None:
        survey = self.survey
        spec = survey.definition.specs[name]
        subject = f"service {name}"
        running = [container for container in containers if container.before.runs]
        self._check_drift(name, (running or containers)[0])
        if not running:
            self._note(subject, "it does not run, and is created stopped; compose up starts it")
        elif spec.is_job:
            self._refuse(subject, "others wait for its end, and it has not ended; wait for it")
        elif any(container.before.is_ailing for container in running):
            self._note(
                subject, "it is unhealthy or keeps crashing, and the import does not check it"
            )
        replicas = spec.mode.replicated.replicas if spec.mode.replicated else None
        if running and replicas not in {None, len(running)}:
            text = f"it gets {len(running)} replicas, as now; compose up sets the files' {replicas}"
            self._note(subject, text)
        idents = {container.id for container in containers}
        if any(c["Id"] in idents and data.has_own_files(c) for c in survey.old.containers):
            self._note(subject, "it has written files outside its volumes, which are not copied")

    def _check_drift(self, name: str, container: ProjectContainer) -> None:
        definition = self.survey.definition
        spec = definition.specs[name]
        image = self.survey.old.images.get(container.details["Image"], {}).get("Config") or {}
        keys = drifted_keys(spec, container, image, has_image_name=name not in definition.unnamed)
        keys += drifted_mounts(spec, container, definition.local_mounts.get(name, {}))
        if not keys:
            return
        text = f"its container differs from the files in: {', '.join(keys)}"
        if self.survey.choices.uses_files or not container.before.runs:
            self._note(f"service {name}", f"{text}; the files count")
            return
        advice = "set the variables that docker compose up had, or run that again"
        self._refuse(f"service {name}", f"{text}; {advice}, or add --use-files")

    # --- data -------------------------------------------------------------------------------------

    def _plan_data(self) -> None:
        survey = self.survey
        moves = data_moves(survey.definition, self.containers)
        known = set()
        for move in moves:
            known |= {move.source, move.target}
            volume = survey.old.volumes.get(move.source) or move.storage
            if volume and not data.is_plain(volume):
                path = self._plan_storage(move, volume)
                if not path:
                    continue
                known.add(path)
                self._plan_transfer(DataMove(path, path, move.is_written))
            else:
                self._plan_transfer(move)
        for name, value in survey.choices.volumes.items():
            if name not in known or value != data.NOWHERE:
                text = f"name a volume or path that a service mounts, as NAME={data.NOWHERE}"
                self._refuse(f"--volume {name}={value}", text)
        self._plan_anchors()
        self._check_constraints()
        self._check_room()
        self._report_rest(known)

    def _is_left(self, move: DataMove) -> bool:
        return not self.survey.choices.volumes.keys().isdisjoint({move.source, move.target})

    def _plan_storage(self, move: DataMove, volume: Json) -> str:
        """Plan a volume with a driver or options. Returns the path that it binds, if it does."""
        survey = self.survey
        subject = f"volume {move.target}"
        options = volume.get("Options") or {}
        device = options.get("device", "")
        for node_id, facts in survey.new.items():
            has_driver = volume["Driver"].removesuffix(":latest") in {"local", *facts.plugins}
            if not has_driver and node_id == self.node:
                self._refuse(subject, f"install the plugin {volume['Driver']} on {self._node_name}")
            elif has_driver and not move.storage and move.target not in facts.volumes:
                # The files do not say how it is made, so a task would get an empty, plain one.
                body = {"Name": move.target, "Driver": volume["Driver"], "DriverOpts": options}
                self.definitions[DataPlace(node_id, move.target)] = body
        if self._is_left(move):
            return ""
        if path := data.bound_path(options):
            return path
        if device.startswith("/dev/") and self.node != survey.own_node:
            text = f"the disk {device} is not copied; --volume {move.target}={data.NOWHERE}"
            self._refuse(subject, f"{text} leaves it to you")
        elif options.get("type") != "tmpfs":
            storage = device or f"the storage of the plugin {volume['Driver']}"
            self._note(subject, f"its data is not copied: the cluster's nodes must reach {storage}")
        return ""

    def _plan_transfer(self, move: DataMove) -> None:
        survey = self.survey
        source = DataPlace(SOURCE, move.source)
        target = DataPlace(self.node, move.target, move.file)
        here = _facts_of(survey.old, source)
        there = _facts_of(survey.new[self.node], target)
        if self._is_left(move) or here["kind"] == "missing":
            return
        copies = "identity" not in here or here["identity"] != there.get("identity")
        if here["kind"] == "special" or (here["kind"] == "shared" and target.is_path):
            if there["kind"] == "missing":
                text = f"it is not copied, and {self._node_name} lacks it; provide it there"
                self._refuse(source.title, text)
            return
        if reason := self._obstacle(source, target, there, copies=copies):
            self._refuse(source.title, reason)
        self.transfers.append(
            DataTransfer(
                source=source,
                target=target,
                copies=copies,
                pins=not target.is_path,
                is_written=move.is_written,
                size=here["size"],
                services=tuple(sorted(survey.definition.specs[n].name for n in self.services)),
                labels=dict(move.labels),
            )
        )

    def _obstacle(self, source: DataPlace, target: DataPlace, there: Json, *, copies: bool) -> str:
        survey = self.survey
        keep = f"--volume {target.name}={data.NOWHERE} uses it as it is"
        if other := next((t for t in self.transfers if t.target == target), None):
            return f"{target.title} would also get {other.source.title}; run docker compose up -d"
        if users := survey.cluster.volume_users.get(target.name):
            return f"{', '.join(sorted(users))} in the cluster uses {target.title}; {keep}"
        is_free = there["kind"] in {"missing", "empty"} or target in survey.record.places
        if copies and not is_free:
            return f"{self._node_name} has other data in {target.title}; remove it, or {keep}"
        # In place, another project may go on sharing the data. This one's rest counts as its rival.
        own = [
            {"Id": c.id, "Names": [c.name], "Mounts": c.mounts.values()} for c in survey.containers
        ]
        taken = {container.id for container in self.containers}
        for writer in data.writers([*own, *(survey.old.containers if copies else ())], source):
            if writer["Id"] not in taken:
                return (
                    f"the container {data.container_name(writer)} writes to it, and is not imported"
                )
        return ""

    def _plan_anchors(self) -> None:
        """Plan the anchor volumes that tie services to the node with their host paths.

        Paths that are only read count too.
        """
        survey = self.survey
        paths = (transfer.target.name for transfer in self.transfers if transfer.target.is_path)
        names = {f"{survey.name}_{anchor_of(path).key}" for path in paths}
        for spec in survey.definition.specs.values():
            names.update(
                m.source for m in spec.task_template.container.mounts if is_anchor(m.source)
            )
        for name in sorted(names):
            body = {"Name": name, "Labels": {STACK_LABEL: survey.name}}
            self.definitions[DataPlace(self.node, name)] = body

    def _check_constraints(self) -> None:
        targets = {transfer.target.name for transfer in self.transfers}
        for name in self.services:
            spec = self.survey.definition.specs[name]
            sources = {m.source.replace(_SLOT, "1") for m in spec.task_template.container.mounts}
            if sources & targets and not _suits(self.survey.cluster.nodes[self.node], spec):
                text = f"its constraints exclude {self._node_name}, which gets its data"
                self._refuse(f"service {name}", f"{text}; choose another with --node")

    def _check_room(self) -> None:
        facts = self.survey.new[self.node]
        needed: Counter[int] = Counter()  # file systems are told apart by their free bytes
        for transfer in filter(lambda t: t.copies, self.transfers):
            there = _facts_of(facts, transfer.target)
            reused = 0 if transfer.target in self.survey.record.written else there["size"]
            needed[there["free"] if transfer.target.is_path else facts.free] += (
                transfer.size - reused
            )
        for free, size in needed.items():
            if size > free:
                text = f"it needs {format_bytes(size)}, and has {format_bytes(free)} free"
                self._refuse(self._node_name, f"{text}; choose another with --node")

    def _report_rest(self, known: set[str]) -> None:
        """Report the project's volumes that have data, but that no imported service mounts."""
        survey = self.survey
        mounted = {
            source_of(mount): (container.service, target)
            for container in self.containers
            if not container.is_one_off
            for target, mount in container.mounts.items()
        }
        for name, volume in sorted(survey.old.volumes.items()):
            if name in known or volume["kind"] != "data":
                continue
            if name in mounted and ENGINE_ID.fullmatch(name):
                service, target = mounted[name]
                text = f"the files have no volume at {target}, so its data stays behind"
                self._note(f"service {service}", text)
            elif name in mounted or (volume.get("Labels") or {}).get(PROJECT_LABEL) == survey.name:
                self._note(f"volume {name}", "no imported service mounts it, so it stays behind")


def _suits(node: ApiNode, spec: ServiceSpec) -> bool:
    return meets(node, spec.task_template.effective_placement.constraints)


def _facts_of(machine: MachineFacts, place: DataPlace) -> Json:
    absent = {"kind": "missing", "free": machine.free, "size": 0}
    return (machine.paths if place.is_path else machine.volumes).get(place.name, absent)
