"""The two ends of an import: the way back to the Swarm, and leaving the Swarm for good."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress

from swarmlet.cli.common.polling import POLL
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.cli.stacks.idempotent import remove_if_present
from swarmlet.cli.swarm_import import restart, services
from swarmlet.cli.swarm_import.copying import MachineFolder, copy_folder
from swarmlet.cli.swarm_import.core.data import is_service_path
from swarmlet.cli.swarm_import.core.facts import DataPlace, DataTransfer, ImportRecord
from swarmlet.cli.swarm_import.core.swarm import SwarmState
from swarmlet.cli.swarm_import.survey import ImportSides, read_cluster, read_swarm
from swarmlet.client.api import Json, RemoteError, quote_segment

# --- the way back ---------------------------------------------------------------------------------


def _present_place(sides: ImportSides, transfer: DataTransfer) -> DataPlace:
    """Where the cluster has the data now: a pinned volume may have been moved."""
    name = transfer.target.name
    path = f"/swarmlet/volumes/{quote_segment(name)}"
    volume = sides.app.client.find(path) if transfer.pins else None
    nodes = [e["NodeID"] for e in (volume or {}).get("Locations", ()) if e["Role"] == "primary"]
    return DataPlace(nodes[0], name) if nodes else transfer.target


def _ways_back(sides: ImportSides) -> list[tuple[DataTransfer, MachineFolder, MachineFolder]]:
    """The data that the Swarm lacks, each with its source and target. Raises CliError."""
    ways = []
    for transfer in sides.store.record.transfers:
        place = _present_place(sides, transfer)
        if not transfer.copies and place == transfer.target:
            continue
        if place.node_id not in sides.new or transfer.source.node_id not in sides.old:
            raise CliError(
                f"{place.title} cannot be copied back: a node of it is not ready and active",
                advice="bring the node back, or add --old-data to go without the new writes",
            )
        source = MachineFolder(sides.new[place.node_id], place)
        target = MachineFolder(sides.old[transfer.source.node_id], transfer.source)
        source.path()
        target.require_unwritten()  # a deployment may have restarted the service in the Swarm
        ways.append((transfer, source, target))
    return ways


def _return_nodes(transfers: Iterable[DataTransfer]) -> dict[str, str]:
    """The Swarm's node for each service whose pinned volumes all came from one node."""
    nodes = defaultdict[str, set[str]](set)
    for transfer in filter(lambda t: t.pins, transfers):
        for name in transfer.services:
            nodes[name].add(transfer.source.node_id)
    return {name: min(idents) for name, idents in nodes.items() if len(idents) == 1}


def _left_behind(sides: ImportSides) -> list[str]:
    """The data that imported services write to, and that has no place in the Swarm."""
    record, titles = sides.store.record, set()
    known = {_present_place(sides, transfer) for transfer in record.transfers}
    for node_id, machine in sides.new.items():
        for container in machine.engine("/containers/json"):
            if not _is_imported(container, record.started):
                continue
            for mount in filter(lambda m: m.get("RW"), container.get("Mounts") or ()):
                folder = MachineFolder(
                    machine, DataPlace(node_id, mount.get("Name") or mount.get("Source", ""))
                )
                if folder.place not in known and _has_own_data(folder):
                    titles.add(folder.title)
    return sorted(titles)


def _has_own_data(folder: MachineFolder) -> bool:
    """Whether a folder has files, and is neither anonymous, shared, nor a path of the system."""
    name = folder.place.name
    if not name or (not is_service_path(name) if folder.place.is_path else len(name) == 64):
        return False
    with suppress(CliError):  # a volume with a driver or options
        return bool(
            folder.machine.call("measure", path=folder.path(), size=False)["kind"] == "data"
        )
    return False


def _is_imported(container: Json, names: Collection[str]) -> bool:
    labels = container.get("Labels") or {}
    return "swarmlet.task" in labels and labels.get("com.docker.swarm.service.name") in names


def _remove_services(sides: ImportSides, limit: float | None) -> None:
    client, names = sides.app.client, sides.store.record.started.keys()
    for name, service in read_cluster(client).services.items():
        if name in names:
            remove_if_present(client, f"/services/{service['ID']}")
    sides.app.note("stopping the imported services in the cluster")

    def count() -> int:
        # A machine of both sides still runs the tasks if only its daemon is down.
        machines = (*sides.new.values(), *sides.old.values())
        listed = {c["Id"]: c for machine in machines for c in machine.engine("/containers/json")}
        return sum(_is_imported(container, names) for container in listed.values())

    services.wait_for_stop(sides.app, count, "the cluster", limit)


def _wait_until_running(sides: ImportSides, names: set[str], limit: float | None) -> None:
    app, start = sides.app, sides.app.monotonic()
    while names:
        for service in read_swarm(sides.swarm).services:
            tasks = services.list_tasks(sides.swarm, service.id) if service.name in names else ()
            running = sum(t["Status"]["State"] == t["DesiredState"] == "running" for t in tasks)
            if running >= max(service.replicas, 1):
                names.remove(service.name)
        if names and limit is not None and app.monotonic() - start > limit:
            raise DidNotConverge(
                f"{', '.join(sorted(names))} is restored, but does not run in the Swarm",
                advice="docker service ps has the reason",
            )
        app.sleep(POLL)


def _remove_objects(sides: ImportSides) -> None:
    """Remove the networks, secrets and configs of the import, unless something else uses them."""
    client, cluster = sides.app.client, read_cluster(sides.app.client)
    kinds = {"network": cluster.networks, "secret": cluster.secrets, "config": cluster.configs}
    for kind, objects in kinds.items():
        for name, item in objects.items():
            if f"{kind} {name}" in sides.store.record.objects:
                try:
                    remove_if_present(client, f"/{kind}s/{item.get('ID') or item['Id']}")
                except RemoteError as error:
                    sides.app.warn(f"{kind} {name} stays in the cluster: {error.message}")


def _begin_undo(sides: ImportSides, *, old_data: bool) -> None:
    """Record where the services return, and warn of the data that does not go with them."""
    record = sides.store.record
    record.return_nodes = {} if old_data else _return_nodes(record.transfers) | record.return_nodes
    swarm = read_swarm(sides.swarm)
    if not record.is_undoing:  # later runs lack the transfers that are complete
        record.slot_nodes = {
            service.name: restart.slot_nodes(swarm, service, record.transfers, old_data=old_data)
            for service in swarm.services
            if service.is_stopped and restart.has_data_per_slot(swarm, service)
        }
    for title in () if old_data else _left_behind(sides):
        sides.app.warn(f"{title} is not copied back: the import did not fill it; it stays there")
    record.is_undoing = True
    sides.store.save()


def undo(sides: ImportSides, limit: float | None, *, old_data: bool) -> None:
    """Stop the imported services, bring their data back, and restart them in the Swarm."""
    app, store, record = sides.app, sides.store, sides.store.record
    if old_data and record.copies_back and any(t.copies for t in record.transfers):
        raise CliError(
            "a part of the new data is already back in the Swarm", advice="leave out --old-data"
        )
    ways = [] if old_data else _ways_back(sides)
    _begin_undo(sides, old_data=old_data)
    _remove_services(sides, limit)
    for transfer, source, target in ways:
        source.require_unwritten()
        record.copies_back = True
        store.save()
        if name := target.set_aside():
            app.note(f"{target.title}: its former data is now {name}")
        count = copy_folder(source, target, transfer.labels, final=True)
        app.note(f"{target.title}: {count} files and folders, compared byte by byte")
        record.transfers.remove(transfer)
        store.save()
    record.transfers = []  # from here on, the Swarm's data is the newer one
    store.save()
    _remove_objects(sides)
    swarm, failures = read_swarm(sides.swarm), []
    stopped = [service for service in swarm.services if service.is_stopped]
    for service in stopped:
        try:
            restart.restart_service(sides, swarm, service)
        except CliError as error:
            failures.append(error)
    if failures:
        raise failures[0]
    images = {key for key in record.objects if key.startswith("image ")}
    store.record = ImportRecord(objects=images, places=record.places, written=record.written)
    if images or record.places:
        store.save()
    else:
        store.remove()
    complete = (s for s in stopped if len(s.places) >= max(s.replicas, 1))
    _wait_until_running(sides, {service.name for service in complete}, limit)
    app.note(f"services that run in the Swarm again: {sum(bool(s.places) for s in stopped)}")


# --- the last step --------------------------------------------------------------------------------


def require_complete(sides: ImportSides, swarm: SwarmState) -> None:
    """Raise CliError unless all that the Swarm still has runs in the cluster."""
    client, record = sides.app.client, sides.store.record
    cluster = read_cluster(client)
    for service in swarm.services:
        if service.name not in record.done or not (service.is_stopped or service.is_job):
            raise CliError(
                f"the Swarm's service {service.name} is not imported, and would be lost",
                advice=f"run swarmlet import, or docker service rm {service.name}",
            )
        if service.places and service.name in cluster.services:
            path = f"/services/{cluster.services[service.name]['ID']}"
            if not client.get(path, {"health": "1"})["Health"]["Converged"]:
                raise CliError(
                    f"service {service.name} does not run as asked in the cluster",
                    advice=f"swarmlet service why {service.name} has the reason",
                )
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
    client, path = sides.swarm, f"/nodes/{node_id}"
    services.update_node(client, node_id, {"Role": "worker"})
    for _ in range(300):
        with suppress(RemoteError):  # the Swarm may have to elect a leader
            if not client.get(path).get("ManagerStatus"):
                return
        sides.app.sleep(POLL)
    raise CliError(f"the Swarm's manager {node_id} was not demoted")


def finish(sides: ImportSides, swarm: SwarmState) -> None:
    """Let each machine of the cluster leave the Swarm, the connected manager last."""
    by_old = {(m.engine("/info").get("Swarm") or {}).get("NodeID"): m for m in sides.new.values()}
    shared = sorted(swarm.nodes.keys() & by_old.keys(), key=lambda n: n == swarm.manager_id)
    for node_id in shared:
        if node_id != swarm.manager_id and swarm.nodes[node_id].get("ManagerStatus"):
            _demote(sides, node_id)  # the rest keeps its quorum, should this run be interrupted
        machine = by_old[node_id]
        machine.engine("/swarm/leave?force=1", {})
        if machine.engine("/info")["Swarm"]["LocalNodeState"] != "inactive":
            raise CliError(f"{machine.title} is still in the Swarm")
        sides.app.note(f"{machine.title} has left the Swarm")
    sides.store.remove()
    up = {ident for ident, node in swarm.nodes.items() if node["Status"]["State"] != "down"}
    if others := sorted(map(swarm.name_of, up - set(shared))):
        sides.app.note(f"still in the Swarm: {', '.join(others)}; docker swarm leave ends that")
