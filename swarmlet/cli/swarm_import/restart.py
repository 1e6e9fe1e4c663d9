"""Restarts the Swarm's services for ``import --undo``, each task on the node that has its data."""

from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager

from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import import services
from swarmlet.cli.swarm_import.core.data import mount_source
from swarmlet.cli.swarm_import.core.facts import DataTransfer
from swarmlet.cli.swarm_import.core.swarm import SwarmService, SwarmState, only_on
from swarmlet.cli.swarm_import.survey import ImportSides
from swarmlet.client.objects import (
    list_objects,
)
from swarmlet.model.api.docker.nodes import NODES
from swarmlet.model.json_types import Json
from swarmlet.model.system_paths import is_system_path


def _data_names(swarm: SwarmState, service: SwarmService, slot: int) -> list[str]:
    any_node = swarm.nodes[swarm.manager_id]
    names = (mount_source(service, mount, any_node, slot) for mount in service.mounts)
    return [name for name in names if name and not is_system_path(name)]


def _has_data_per_slot(swarm: SwarmState, service: SwarmService) -> bool:
    return _data_names(swarm, service, 1) != _data_names(swarm, service, 2)


def slot_nodes(
    swarm: SwarmState, service: SwarmService, transfers: Iterable[DataTransfer], *, old_data: bool
) -> list[str]:
    """The Swarm's node with the data of each slot; "" for a slot without data.

    New data returns to the node from which it was taken. Old data is where the slot's task ran.
    """
    holders = {t.source.name: t.source.node_id for t in transfers if t.pins}
    places, nodes = dict(service.places), []
    if not _has_data_per_slot(swarm, service):  # then the slots may have gaps
        places = dict(enumerate(places.values(), 1))
    for slot in range(1, service.replicas + 1):
        names = _data_names(swarm, service, slot)
        taken_from = next((holders[name] for name in names if name in holders), "")
        ran_on = places.get(slot, "") if names else ""
        nodes.append((ran_on or taken_from) if old_data else (taken_from or ran_on))
    return nodes


def restart_service(sides: ImportSides, swarm: SwarmState, service: SwarmService) -> None:
    """Restart a stopped service. Raises CliError, and leaves it stopped, if a task has no node."""
    nodes = sides.store.record.slot_nodes.get(service.name)
    nodes = nodes or slot_nodes(swarm, service, (), old_data=True)
    if _has_data_per_slot(swarm, service):
        is_placed = _start_slots(sides, swarm, service, nodes)
    else:
        spec, count = only_on(service.spec, nodes, swarm.nodes), sum(map(bool, nodes))
        count = min(count, len(service.places) or count)  # await only as many as ran before
        is_placed = not count or len(_start(sides, service, spec, count)) >= count
    if not is_placed:
        _write(sides, service, service.stopped_spec(), service.replicas)
        names = ", ".join(sorted(map(swarm.name_of, set(nodes) - {""})))
        raise CliError(
            f"the Swarm does not put the tasks of {service.name} at their data",
            why=f"it is on {names}; they stay stopped",
            advice="make these nodes ready and active, and run the command again",
        )
    services.update_service(sides.swarm, service.id, lambda _: service.spec)


def _write(sides: ImportSides, service: SwarmService, spec: Json, count: int) -> None:
    scaled = service.marked(spec | {"Mode": {"Replicated": {"Replicas": count}}})
    services.update_service(sides.swarm, service.id, lambda _: scaled)


def _start(sides: ImportSides, service: SwarmService, spec: Json, count: int) -> dict[int, str]:
    """Run ``count`` tasks of a spec. Returns the node of each slot that gets one."""
    _write(sides, service, spec, count)
    return dict(services.wait_for_nodes(sides.app, sides.swarm, service.id, count))


def _start_slots(
    sides: ImportSides, swarm: SwarmState, service: SwarmService, nodes: Sequence[str]
) -> bool:
    """Start one slot after the other on its node. Returns whether all have their nodes.

    A constraint against the nodes of earlier slots would stop their tasks. So these are paused.
    """

    def count_wanted() -> int:
        tasks = services.list_tasks(sides.swarm, service.id)
        return sum(task.desired_state in {"running", "ready"} for task in tasks)

    _write(sides, service, service.stopped_spec(), 0)
    services.wait_for_stop(sides.app, count_wanted, "the Swarm", None)
    placed: dict[int, str] = {}
    for slot, node_id in enumerate(nodes, 1):
        if node_id:
            earlier = set(placed.values())
            with _paused(sides, earlier - {node_id}):
                spec = only_on(service.spec, earlier | {node_id}, swarm.nodes)
                placed = _start(sides, service, spec, slot)
            if placed.get(slot) != node_id:
                return False
        elif any(nodes[slot:]):
            placed = _start(sides, service, service.spec, slot)
    return True


@contextmanager
def _paused(sides: ImportSides, node_ids: set[str]) -> Generator[None]:
    """Pause nodes of the Swarm during the block: they get no new tasks, and keep running ones."""
    nodes = list_objects(sides.swarm, NODES)
    active = {node.id for node in nodes if node.spec.availability == "active"} & node_ids
    try:
        for node_id in sorted(active):
            sides.store.record.paused.add(node_id)
            sides.store.save()
            services.update_node(sides.swarm, node_id, {"Availability": "pause"})
        yield
    finally:
        resume_nodes(sides)


def resume_nodes(sides: ImportSides) -> None:
    """Reactivate the Swarm's nodes that an undo has paused."""
    if paused := sides.store.record.paused:
        for node_id in sorted(paused):
            services.update_node(sides.swarm, node_id, {"Availability": "active"})
        paused.clear()
        sides.store.save()
