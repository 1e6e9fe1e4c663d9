"""Assigns tasks to the server slots of HAProxy's backends, and lists the commands for a change.

HAProxy 2.4 cannot add servers while it runs, so each backend is loaded with spare ones. A task
keeps its slot until it has ended: a connection that HAProxy has pooled for a slot would otherwise
carry requests for the slot's next task.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.features.https.proxy.core.plan import (
    CANARIES,
    WAITING,
    PlannedRoute,
    ServiceTargets,
    Target,
)
from swarmlet.net.plan.balancing import SLOTS, WeightedBackend, rendezvous

MAX_SERVER_WEIGHT: Final = 256

#: The address of a slot that never had a task. It is reserved for examples (RFC 5737).
NO_ADDRESS: Final = "192.0.2.1"

#: The map from a route's name to its canaries' percentage of requests.
SHARES_MAP: Final = "shares.map"

#: A task's address and a route's port.
Listener = tuple[str, int]


class ServerSlot(NamedTuple):
    """A server of a backend, with its present or last task. Weight 0 means disabled."""

    task_id: str = ""
    address: str = NO_ADDRESS
    weight: int = 0


class RouteState(NamedTuple):
    """The slots of a route's backends and the entries of its maps, by their names.

    ``targets`` are the inputs, so that an unchanged route is recognised.
    """

    targets: ServiceTargets
    backends: dict[str, tuple[ServerSlot, ...]]
    maps: dict[str, dict[str, str]]


def server_name(index: int) -> str:
    return f"s{index}"


def sticky_map(backend: str) -> str:
    """The name of the map from the hashes of clients to the slots of a backend."""
    return f"{backend}.map"


def disable_until_listening(
    targets: ServiceTargets, port: int, listening: Collection[Listener]
) -> ServiceTargets:
    """Give weight 0 to the tasks that are not known to listen at a port."""
    tasks = tuple(
        task
        if port in task.listens or (task.address, port) in listening
        else task._replace(weight=0)
        for task in targets.tasks
    )
    return targets._replace(tasks=tasks)


def new_state(route: PlannedRoute, targets: ServiceTargets) -> RouteState:
    """The state of a route for a reload, with room to replace all its tasks at once."""
    empty = (ServerSlot(),) * (2 * len(targets.tasks) + 2)
    names = (route.name, route.name + CANARIES) if route.has_canaries else (route.name,)
    return next_state(route, RouteState(targets, dict.fromkeys(names, empty), {}), targets)


def has_room(route: PlannedRoute, state: RouteState, targets: ServiceTargets) -> bool:
    """Whether a loaded route has a slot for each task, including those that are starting."""
    return len(targets.tasks) <= len(state.backends[route.name])


def next_state(route: PlannedRoute, old: RouteState, targets: ServiceTargets) -> RouteState:
    """The state of a loaded route after a change. Tasks that find no slot are left out."""
    backends: dict[str, tuple[ServerSlot, ...]] = {}
    maps: dict[str, dict[str, str]] = {}
    for name, canary in ((route.name, False), (route.name + CANARIES, True)):
        if name in old.backends:
            backends[name] = _assign(old.backends[name], targets.tasks, canary=canary)
            if route.sticky:
                maps[sticky_map(name)] = _sticky_entries(backends[name])
    backends[route.name + WAITING] = (ServerSlot("", route.vip, int(targets.waits)),)
    if route.has_canaries:
        maps[SHARES_MAP] = {route.name: str(targets.share)}
    return RouteState(targets, backends, maps)


def _assign(
    old: Sequence[ServerSlot], tasks: Sequence[Target], *, canary: bool
) -> tuple[ServerSlot, ...]:
    serving = {task.task_id: task for task in tasks if task.weight and task.canary == canary}
    heaviest = max((task.weight for task in serving.values()), default=0)
    scale = min(1.0, MAX_SERVER_WEIGHT / (heaviest or 1))
    alive = {task.task_id for task in tasks}
    placed = {slot.task_id for slot in old}
    newcomers = (task for task in serving.values() if task.task_id not in placed)
    slots: list[ServerSlot] = []
    for slot in old:
        task = serving.get(slot.task_id) if slot.task_id in alive else next(newcomers, None)
        if task is None:
            slots.append(slot._replace(weight=0))
        else:
            slots.append(ServerSlot(task.task_id, task.address, round(task.weight * scale) or 1))
    return tuple(slots)


def _sticky_entries(slots: Sequence[ServerSlot]) -> dict[str, str]:
    """Map each client hash bucket to a server slot. All nodes choose the same task for a bucket."""
    names = {slot.address: server_name(i) for i, slot in enumerate(slots) if slot.weight}
    backends = sorted(WeightedBackend(slot.address, slot.weight) for slot in slots if slot.weight)
    winners = rendezvous(backends, SLOTS)
    return {str(bucket): names.get(address, "-") for bucket, address in enumerate(winners)}


def change_commands(old: RouteState, new: RouteState) -> list[str]:
    """HAProxy's commands from one state of a route to the next. Servers are disabled last."""
    changed = list(_changed_slots(old.backends, new.backends))
    commands: list[str] = []
    for server, before, after in changed:
        if after.address != before.address:
            commands.append(f"set server {server} addr {after.address}")
        if after.weight and after.weight != before.weight:
            commands.append(f"set server {server} weight {after.weight}")
        if after.weight and not before.weight:
            commands.append(f"set server {server} state ready")
    for name, entries in new.maps.items():
        commands += (
            f"set map {name} {k} {v}" for k, v in entries.items() if old.maps[name][k] != v
        )
    commands += (
        f"set server {server} state maint"
        for server, before, after in changed
        if before.weight and not after.weight
    )
    return commands


def withdrawn_addresses(old: RouteState, new: RouteState) -> set[str]:
    """The addresses of the tasks that a change withdraws in favour of other tasks."""
    return {
        before.address
        for backend, slots in new.backends.items()
        if any(slot.weight for slot in slots)
        for before, after in zip(old.backends[backend], slots, strict=True)
        if before.weight and not after.weight
    }


def _changed_slots(
    old: Mapping[str, Sequence[ServerSlot]], new: Mapping[str, Sequence[ServerSlot]]
) -> Iterator[tuple[str, ServerSlot, ServerSlot]]:
    for backend, slots in new.items():
        for index, (before, after) in enumerate(zip(old[backend], slots, strict=True)):
            if before != after:
                yield f"{backend}/{server_name(index)}", before, after
