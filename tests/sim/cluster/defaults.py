"""What services without any setting are promised: the checks of promises 22 to 24."""

import math

import trio
from swarmlet.control.liveness import FailureDetector
from swarmlet.engine.core.convert import SERVICE_LABEL
from swarmlet.model.objects import TaskState

from tests.sim.cluster.accounts import is_drained
from tests.sim.cluster.engine import service_of, volumes_of
from tests.sim.cluster.newcomer import SERVICES, VOLUMES

#: The stop-first services with one replica and no volume.
SINGLETONS = ("db", "cron")

#: Seconds without a heartbeat that are more than the longest stall, with time to connect again.
LONGER_THAN_A_STALL = 28.0


class DefaultChecks:
    def __init__(self, world) -> None:
        self.world = world
        #: The names of all containers that were ever created.
        self._created: set[str] = set()
        #: The tasks that served in the state before.
        self._serving: set[str] = set()
        #: The tasks whose stop a drain may have decided while no other node took tasks.
        self._without_room: set[str] = set()
        self._era = 0
        #: By node: when a leader last got a heartbeat of it.
        self._heard_at: dict[str, float] = {}
        #: By machine: when the cluster last had a reason to give up the tasks on it.
        self._given_up_at: dict[object, float] = {}

    def replacements(self) -> list[tuple[object, str, object]]:
        """Return a patch that observes the heartbeats which arrive at a leader."""
        record = FailureDetector.on_heartbeat

        def on_heartbeat(detector, node_id, now):
            if machine := self.world.volumes.machine_of(node_id):
                self._note_long_silence(machine)
            self._heard_at[node_id] = trio.current_time()
            record(detector, node_id, now)

        return [(FailureDetector, "on_heartbeat", on_heartbeat)]

    def on_container_create(self, container: dict) -> None:
        self._created.add(container["Name"])

    def on_container_start(self, machine, container: dict) -> None:
        if service_of(container) in VOLUMES:
            self._check_data(machine, container)
        if service_of(container) in SINGLETONS:
            self._check_only_copy(machine, container)

    def on_state(self, view) -> None:
        is_new_era, self._era = self._era != self.world.era, self.world.era
        self._check_stops(view, set() if is_new_era else self._serving)
        self._note_given_up(view, is_new_era=is_new_era)

    # 22: no task starts away from its data.

    def _check_data(self, machine, container: dict) -> None:
        for name in volumes_of(container):
            missing = sorted(self.world.volumes.accounts[name].missing_on(machine))
            text = f"{container['Name']} starts on {machine}, where {name} lacks {missing}"
            self.world.checks.require(not missing, 22, text)

    # 23: a good task stops only for a successor that can start.

    def _check_stops(self, view, served: set[str]) -> None:
        tasks = [task for task in view.tasks() if task.service_name in SERVICES]
        self._serving = {task.id for task in tasks if task.is_active and task.serves}
        for task in tasks:
            if _has_no_room(view, task):
                self._without_room.add(task.id)
            elif task.is_active and not task.is_leaving:
                self._without_room.discard(task.id)
            is_stopped = task.id in served and task.desired is TaskState.SHUTDOWN
            is_excused = task.id in self._without_room or _must_leave(view, task)
            if is_stopped and task.status.state is TaskState.RUNNING and not is_excused:
                self.world.counts["stop for a successor"] += 1
                others = (other for other in view.tasks_in_slot(task.slot_key) if other.is_active)
                has_successor = any(f"/{other.name}" in self._created for other in others)
                text = f"{task.name} is stopped, and no successor has a container"
                self.world.checks.require(has_successor, 23, text)

    # 24: a stall starts no second copy of a singleton.

    def _check_only_copy(self, machine, container: dict) -> None:
        if self._may_be_replaced(machine, container):
            return
        for host in self.world.machines.values():
            for other in host.engine.running(service_of(container)):
                if other is not container and _service_id(other) == _service_id(container):
                    text = f"{container['Name']} starts beside {other['Name']} on {host}"
                    self.world.checks.require(self._may_be_replaced(host, other), 24, text)

    def _may_be_replaced(self, machine, container: dict) -> bool:
        """Whether more than a stall has happened to a machine since it made a container."""
        self._note_long_silence(machine)
        is_given_up = self._given_up_at.get(machine, -math.inf) >= container["CreatedAt"]
        return is_given_up or machine in self.world.checks.doubted

    def _note_long_silence(self, machine) -> None:
        now = trio.current_time()
        if now - self._heard_at.get(machine.last_node_id, now) > LONGER_THAN_A_STALL:
            self._given_up_at[machine] = now

    def _note_given_up(self, view, *, is_new_era: bool) -> None:
        for machine in self.world.machines.values():
            node = view.node(machine.last_node_id)
            is_drained_while_down = node and node.is_drained and node.id in view.down_nodes()
            if is_new_era or node is None or node.is_shutting_down or is_drained_while_down:
                self._given_up_at[machine] = trio.current_time()


def _service_id(container: dict) -> str:
    return container["Config"]["Labels"][SERVICE_LABEL]


def _must_leave(view, task) -> bool:
    """Whether a task stops before a successor can get a container, or even without one."""
    node = view.node(task.node_id)
    if node is None or node.id in view.down_nodes() or node.is_shutting_down:
        return True
    group = view.volumes.get(VOLUMES.get(task.service_name, ""))
    return bool(group and group.operation)  # its volume moves, and must arrive first


def _has_no_room(view, task) -> bool:
    return is_drained(view, task.node_id) and not any(node.schedulable for node in view.nodes())
