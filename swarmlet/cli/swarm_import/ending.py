"""Ends an import: ``--undo`` returns to the Swarm, ``--finish`` leaves the Swarm for good."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Final, Generic, TypeVar

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import POLL, count_unended, poll
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.cli.stacks.idempotent import remove_if_present
from swarmlet.cli.swarm_import import helpers, restart, services
from swarmlet.cli.swarm_import.copying import FolderCopy, MachineFolder, copy_all
from swarmlet.cli.swarm_import.core.facts import DataPlace, DataTransfer, ImportRecord
from swarmlet.cli.swarm_import.core.nodes import meets
from swarmlet.cli.swarm_import.core.swarm import SwarmService, SwarmState, constraints_of
from swarmlet.cli.swarm_import.survey import (
    ImportSides,
    MachineSides,
    all_records,
    read_cluster,
    read_swarm,
)
from swarmlet.client.api import RemoteError
from swarmlet.client.objects import (
    get_object,
)
from swarmlet.client.typed import find
from swarmlet.model.api.docker.nodes import NO_MANAGER, NODES
from swarmlet.model.api.docker.services import SERVICES
from swarmlet.model.api.volumes import SHOW_VOLUME
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.system_paths import is_system_path

#: Seconds for which a task must have run in the Swarm.
_STEADY: Final = 5.0

SidesT = TypeVar("SidesT", bound=MachineSides)

# --- the way back ---------------------------------------------------------------------------------


class DataWayBack(Generic[SidesT]):
    """Copies services' data back when an import is undone, except for those ``staying``."""

    def __init__(
        self, sides: SidesT, staying: Collection[str] = (), *, old_data: bool = False
    ) -> None:
        self._sides, self._old_data = sides, old_data
        self._app, self._record = sides.app, sides.store.record
        #: The services that have their data in the cluster, that data, and the copies of it.
        self._names = self._record.started.keys() - set(staying)
        self._transfers: list[DataTransfer] = []
        self._copies: list[FolderCopy] = []

    def _plan_copies(self) -> None:
        record = self._record
        self._transfers = [t for t in record.transfers if self._names.intersection(t.services)]
        if not self._old_data:
            planned = [self._plan_copy(transfer) for transfer in self._transfers]
            places = {DataPlace(place.node_id, place.name) for place in planned}
            for title in sorted(set(self._other_data(places))):
                self._app.warn(f"{title} is not copied back: the import did not fill it")

    def _folder(self, place: DataPlace) -> MachineFolder:
        if machine := self._sides.old.get(place.node_id) or self._sides.new.get(place.node_id):
            return MachineFolder(machine, place)
        raise CliError(
            f"{place.title} cannot be copied back: a node of it is not ready and active",
            advice="bring the node back, or add --old-data to go without the new writes",
        )

    def _plan_copy(self, transfer: DataTransfer) -> DataPlace:
        """Plan the copy back; return where the data is now: a pinned volume may have moved."""
        place = transfer.target
        volume = find(self._app.client, SHOW_VOLUME, name=place.name) if transfer.pins else None
        for location in volume.locations if volume else ():
            if location.role == "primary":
                place = DataPlace(location.node_id, place.name, place.file)
        if not transfer.copies and place == transfer.target:
            return place
        target, is_begun = self._folder(transfer.source), transfer.source.key in self._record.asides
        if not (transfer.is_written or is_begun) and target.has_data():
            self._app.out(f"{target.title} stays as it is: the services only read it")
            return place
        source = self._folder(place)
        # A refusal would leave no way back where other data was written in place.
        if transfer.pins and volume is None and not (is_begun or source.has_data()):
            self._app.warn(f"{place.title} was removed, so {target.title} keeps its old data")
            return place
        source.path()
        source.require_unwritten(self._will_stop)
        target.require_unwritten()  # a deployment may have restarted the service in the Swarm
        self._app.out(f"{source.title} is copied back to {target.machine.title}")
        self._copies.append(FolderCopy(source, target, transfer.labels))
        return place

    def _will_stop(self, container: Json) -> bool:
        labels = container.get("Labels") or {}
        name = labels.get("com.docker.swarm.service.name")
        return "swarmlet.task" in labels and name in self._names

    def _other_data(self, known: set[DataPlace]) -> Iterator[str]:
        """The named volumes and paths, other than ``known``, where the services have data."""
        for node_id, machine in self._sides.new.items():
            for container in filter(self._will_stop, machine.engine("/containers/json")):
                for mount in filter(lambda m: m.get("RW"), container.get("Mounts") or ()):
                    name = mount.get("Name") or mount.get("Source", "")
                    folder = MachineFolder(machine, DataPlace(node_id, name))
                    is_own = not is_system_path(name) and (folder.place.is_path or len(name) != 64)
                    if name and is_own and folder.place not in known and _may_have_data(folder):
                        yield folder.title

    def copy(self, *, is_rescue: bool = False) -> None:
        """Make the first copy back; with ``old_data``, restore what an earlier undo overwrote."""
        record = self._record
        places = (copy.target.place for copy in self._copies)
        record.written |= {place for place in places if place.key not in record.asides}
        copy_all(self._sides, self._copies, final=False, is_rescue=is_rescue)
        for place in (transfer.source for transfer in self._transfers if self._old_data):
            if place.key in record.asides and place not in record.written:
                folder, name = self._folder(place), record.asides[place.key]
                folder.require_unwritten()
                former = name and folder.beside(name).path()
                folder.machine.call("mirror", path=former, to=folder.path())

    def _lost_old_data(self, transfers: Iterable[DataTransfer]) -> str:
        """Why ``--old-data`` cannot bring back the original data; "" if it can, or is unset."""
        for place in (transfer.source for transfer in transfers if transfer.size):
            is_needed = self._old_data and place.node_id in self._sides.old
            if is_needed and place.key not in self._record.asides:
                if not self._folder(place).has_data():
                    return f"the old data of {place.title} is gone; leave out --old-data"
        return ""

    def _wait_for_stop(self, idents: Collection[str]) -> None:
        sides, client = self._sides, self._app.client

        def count() -> int:
            # A machine of both sides still runs the tasks if only its daemon is down.
            machines = (*sides.new.values(), *sides.old.values())
            listed = (c for machine in machines for c in machine.engine("/containers/json"))
            running = filter(self._will_stop, listed)
            return count_unended(client, idents) or len({c["Id"] for c in running})

        services.wait_for_stop(self._app, count, "the cluster", sides.limit)

    def _give_data_back(self) -> None:
        """Record that the data on the import's source is the current data again."""
        record = self._record
        record.started = {n: at for n, at in record.started.items() if n not in self._names}
        record.done -= self._names
        record.is_undoing = record.copies_back = False
        for transfer in self._transfers:
            record.transfers.remove(transfer)
            record.written.discard(transfer.source)
            record.asides.pop(transfer.source.key, None)
        self._sides.store.save()


class WayBack(DataWayBack[ImportSides]):
    """Undoes an import: moves all services except ``staying`` back to the Swarm.

    After each step the record looks like an interrupted import, so import or undo can resume.
    """

    def report(self) -> None:
        """Print what becomes of the data. Raises CliError if a service could not go back."""
        if not self._names:
            return
        sides, record = self._sides, self._record
        sides.connect_swarm(writes=True)
        sides.connect_cluster()
        swarm, present = read_swarm(sides.swarm), read_cluster(self._app.client).services.keys()
        for name in sorted((self._names & present) - {service.name for service in swarm.services}):
            self._app.warn(f"service {name} stays in the cluster: the Swarm no longer has it")
            self._names.remove(name)
        for service in (service for service in swarm.services if service.name in self._names):
            slots = restart.slot_nodes(swarm, service, record.transfers, old_data=self._old_data)
            record.slot_nodes[service.name], nodes = slots, set(slots) - {""}
            if service.name in present and (reason := self._obstacle(swarm, service, nodes)):
                raise CliError(
                    f"service {service.name} could not start in the Swarm",
                    why=reason,
                    advice=f"correct that, or give it up with swarmlet service rm {service.name}",
                )
        self._plan_copies()

    def _obstacle(self, swarm: SwarmState, service: SwarmService, nodes: set[str]) -> str:
        record, machines, constraints = self._record, self._sides.old, constraints_of(service.spec)
        if not service.places:
            return ""
        for node in sorted(nodes - machines.keys()):
            reason = self._sides.unreached.get(node, "it was removed")
            return f"its data belongs on {swarm.name_of(node)}, but {reason}"
        if not any(meets(swarm.nodes[node], constraints) for node in nodes or machines):
            return f"no active node for it meets {', '.join(constraints)}"
        if service.image in record.images and not any(
            machines[node].image(service.image) for node in nodes or machines
        ):
            return f"its nodes no longer have the image {service.image}"
        transfers = [t for t in record.transfers if service.name in t.services]
        return self._lost_old_data(transfers)

    def switch(self) -> None:
        """Remove the services from the cluster, and make the final copy of their data."""
        if not self._names:
            return
        sides, record, client = self._sides, self._record, self._app.client
        present = read_cluster(client).services
        record.done -= self._names & present.keys()
        sides.store.save()
        self._app.note("stopping the imported services in the cluster")
        idents = [present[name].id for name in self._names & present.keys()]
        for ident in idents:
            remove_if_present(client, f"/services/{ident}")
        self._wait_for_stop(idents)
        copy_all(sides, self._copies, final=True)

    def start(self) -> None:
        """Record the Swarm's data as current, restart its services, and wait until they run."""
        sides, record = self._sides, self._record
        if self._names:
            self._give_data_back()
            self._remove_objects()  # on the same machines, the Swarm needs the networks' names
        swarm, failures = read_swarm(sides.swarm), []
        stopped = [s for s in swarm.services if s.is_stopped and s.name not in record.started]
        for service in stopped:
            try:
                restart.restart_service(sides, swarm, service)
            except CliError as error:
                failures.append(error)
        if failures:
            raise failures[0]
        sides.disconnect()
        self._tidy(swarm)
        self._wait_until_running(awaited := [service for service in stopped if service.places])
        self._app.note(f"services that run in the Swarm again: {len(awaited)}")

    def _remove_objects(self) -> list[tuple[str, dict[str, str]]]:
        """Remove what the import has created, unless it is still needed; returns all others."""
        client, others = self._app.client, []
        cluster, own = read_cluster(client), () if self._record.started else self._record.objects
        objects = [
            *(("service", name, s.id, s.spec.labels) for name, s in cluster.services.items()),
            *(("network", name, n.id, n.labels or {}) for name, n in cluster.networks.items()),
            *(("secret", name, s.id, s.spec.labels) for name, s in cluster.secrets.items()),
            *(("config", name, c.id, c.spec.labels) for name, c in cluster.configs.items()),
        ]
        for kind, name, ident, labels in objects:
            with suppress(RemoteError):  # another service uses it
                if f"{kind} {name}" in own:
                    remove_if_present(client, f"/{kind}s/{ident}")
                    continue
            others.append((f"{kind} {name}", labels))
        return others

    def _tidy(self, swarm: SwarmState) -> None:
        """Print what stays in the cluster, and trim the record to what a later import needs."""
        store, record = self._sides.store, self._record
        record.slot_nodes = {}
        if record.started:
            store.save()
            return
        images = {key for key in record.objects if key.startswith("image ")}
        stacks = {(s.spec.get("Labels") or {}).get(STACK_LABEL) for s in swarm.services} - {None}
        left = sorted(images) + [
            title
            for title, labels in self._remove_objects()
            if title in record.objects or labels.get(STACK_LABEL) in stacks
        ]
        if left := left + sorted({place.title for place in record.places}):
            self._app.note(f"left in the cluster: {', '.join(left)}")
        store.record = ImportRecord(objects=images, places=record.places, written=record.written)
        if images or record.places:
            store.save()
        else:
            store.remove()

    def _wait_until_running(self, awaited: list[SwarmService]) -> None:
        """Wait until the services' tasks stay running: a crashing task also runs for a moment."""
        app, since, names = self._app, dict[str, float](), ""
        limit = self._sides.limit
        if limit is not None:
            limit += _STEADY
        for tasks in poll(app, lambda: services.list_tasks(self._sides.swarm), limit):
            now = app.monotonic()
            steady = Counter(
                task.service_id
                for task in tasks
                if task.status.state == task.desired_state == "running"
                if now - since.setdefault(task.id, now) >= _STEADY
            )
            late = (s.name for s in awaited if steady[s.id] < min(len(s.places), s.replicas or 1))
            if not (names := " ".join(late)):
                return
        raise DidNotConverge(
            f"restored, but not running in the Swarm: {names}",
            advice=f"docker service ps {names} has the reason; import leads to the cluster again",
        )


# --- the last step --------------------------------------------------------------------------------


def require_complete(sides: ImportSides, swarm: SwarmState) -> None:
    """Raise CliError unless all services, secrets and configs are imported and services run."""
    client, record = sides.app.client, sides.store.record
    cluster = read_cluster(client)
    for service in swarm.services:
        if service.name not in record.done or not (service.is_stopped or service.is_job):
            raise CliError(
                f"the Swarm's service {service.name} is not imported, and would be lost",
                advice=f"run swarmlet import, or docker service rm {service.name}",
            )
        if service.places and service.name in cluster.services:
            require_converged(sides.app, cluster.services[service.name].id, service.name)
    kinds = (
        ("secret", swarm.plain_secrets, cluster.secrets),
        ("config", swarm.configs, cluster.configs),
    )
    for kind, items, present in kinds:
        for name in (item["Spec"]["Name"] for item in items):
            if name not in present and f"{kind} {name}" not in record.objects:
                raise CliError(
                    f"the Swarm's {kind} {name} is not imported, and would be lost",
                    advice=f"run swarmlet import, or docker {kind} rm {name}",
                )


def _demote(sides: ImportSides, node_id: str) -> None:
    client = sides.swarm
    services.update_node(client, node_id, {"Role": "worker"})
    for _ in range(300):
        with suppress(RemoteError):  # the Swarm may have to elect a leader
            if get_object(client, NODES, node_id).manager_status == NO_MANAGER:
                return
        sides.app.sleep(POLL)
    raise CliError(f"the Swarm's manager {node_id} was not demoted")


def require_converged(app: App, ident: str, name: str) -> None:
    if not get_object(app.client, SERVICES, ident, {"health": "1"}).health.converged:
        raise CliError(
            f"service {name} does not run as asked in the cluster",
            advice=f"swarmlet service why {name} has the reason",
        )


def finish(sides: ImportSides, swarm: SwarmState) -> None:
    """Let each machine of the cluster leave the Swarm, the connected manager last."""
    by_old = {(m.engine("/info").get("Swarm") or {}).get("NodeID"): m for m in sides.new.values()}
    shared = sorted(swarm.nodes.keys() & by_old.keys(), key=lambda n: n == swarm.manager_id)
    sides.store.record.last_engine = sides.swarm.get("/info")["ID"]
    sides.store.save()
    for node_id in shared:
        if node_id != swarm.manager_id and swarm.nodes[node_id].manager_status != NO_MANAGER:
            _demote(sides, node_id)  # the rest keeps its quorum, should this run be interrupted
        machine = by_old[node_id]
        machine.engine("/swarm/leave?force=1", {})
        if machine.engine("/info")["Swarm"]["LocalNodeState"] != "inactive":
            raise CliError(f"{machine.title} is still in the Swarm")
        sides.app.note(f"{machine.title} has left the Swarm")
    sides.disconnect()
    sides.store.remove()
    up = {ident for ident, node in swarm.nodes.items() if node.status.state != "down"}
    if others := sorted(map(swarm.name_of, up - set(shared))):
        sides.app.note(f"still in the Swarm: {', '.join(others)}; docker swarm leave ends that")


def complete_finish(app: App, engine_id: str) -> bool:
    """Clean up after a ``--finish`` that was killed at its last engine; False if none was."""
    stores = [store for store in all_records(app.client) if store.record.last_engine == engine_id]
    for store in stores:
        helpers.clean_up(app, app.client)
        store.remove()
        app.note("the cluster's machines have left the Swarm")
    return bool(stores)


def _may_have_data(folder: MachineFolder) -> bool:
    """Whether a folder has data, or cannot be read.

    This only serves a warning, because a folder that the import never touched must not block its
    undo.
    """
    try:
        return folder.has_data()
    except CliError:
        return True
