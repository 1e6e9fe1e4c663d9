"""A user who makes and changes a service with sidecars, and the checks of groups (promise 18)."""

from swarmlet.model.objects import TaskState
from swarmlet.model.sidecars import KIND, OF
from swarmlet.model.update_states import UpdateState

from tests.sim.cluster.engine import joined_container, service_of
from tests.sim.cluster.users import SECOND, change_service, service_spec

MAIN = "vpn"
SIDECARS = ("app", "shipper")
#: This sidecar is a companion.
COMPANION = "shipper"

#: Each machine has four, so that four groups of any size fit on one.
CPUS = (0.0, 0.1, 0.3)


def _reserving(cpus: float) -> dict:
    return {"Reservations": {"NanoCPUs": int(cpus * SECOND)}}


class GroupUser:
    def __init__(self, world) -> None:
        self.world = world
        #: Pairs of a sidecar service and a main task that must not serve without it.
        self._members: set[tuple[str, str]] = set()
        self._era = 0
        #: For each sidecar that takes part in a release, the new tasks that it had before.
        self._released: dict[tuple[str, int, int], set[str]] = {}

    async def run(self) -> None:
        world, rng = self.world, self.world.rng
        await world.call("POST", "/networks/create", {"Name": "groups", "Driver": "overlay"})
        for name in rng.sample((MAIN, *SIDECARS), 3):
            await world.call("POST", "/services/create", self._new_spec(name))
        while True:
            await world.pause(4.0)
            name = rng.choice((MAIN, *SIDECARS))
            answer = await world.call("GET", f"/services/{name}")
            if answer.status == 404:
                await world.call("POST", "/services/create", self._new_spec(name))
            elif rng.random() < 0.3:
                self._disturb_container(name)
            elif answer.ok:
                await self._change(answer.body)

    def _new_spec(self, name: str) -> dict:
        rng = self.world.rng
        update = {"Parallelism": 1, "Monitor": 2 * SECOND}
        update["FailureAction"] = rng.choice(("rollback", "pause"))
        template = {"Resources": _reserving(rng.choice(CPUS))}
        if name != MAIN:
            labels = {OF.name: MAIN} | ({KIND.name: "companion"} if name == COMPANION else {})
            return service_spec(
                name, "serves:1", template=template, UpdateConfig=update, Labels=labels
            )
        template["Networks"] = [{"Target": "groups"}]
        update["Order"] = rng.choice(("stop-first", "start-first"))
        spec = service_spec(
            name, "serves:1", rng.randint(1, 3), template=template, UpdateConfig=update
        )
        if rng.random() < 0.2:
            steps = {"swarmlet.update.steps": "50%:2s,100%", "swarmlet.update.max-errors": "100%"}
            return spec | {"Labels": steps}
        return spec | {"Mode": {"Global": {}}} if rng.random() < 0.2 else spec

    async def _change(self, service: dict) -> None:
        actions = ("scale", "update", "update", "break", "roll back", "remove")
        action = self.world.rng.choice(actions)
        await change_service(self.world, service, action, 3, self._choose_reservation)

    def _choose_reservation(self, spec: dict) -> None:
        spec["TaskTemplate"]["Resources"] = _reserving(self.world.rng.choice(CPUS))

    def _disturb_container(self, name: str) -> None:
        """Kill a container on its engine, or restart it there."""
        rng = self.world.rng
        running = [(m, c) for m in self.world.machines.values() for c in m.engine.running(name)]
        if not running:
            return
        machine, container = rng.choice(running)
        restarts = rng.random() < 0.7
        self.world.note(machine, "container restarted" if restarts else "container killed", of=name)
        machine.engine.end(container["Id"], 137)
        if restarts and not joined_container(container):
            machine.engine._start(container)

    # The checks.

    def on_start(self, machine, container: dict) -> None:
        is_outside = service_of(container) in SIDECARS and not joined_container(container)
        self._require(not is_outside, f"{container['Name']} runs outside a namespace on {machine}")

    def on_stop(self, machine, container: dict) -> None:
        """Check that an agent stops a main container only after its sidecars, but companions."""
        for other in machine.engine.running():
            is_left = other.get("Joined") == container["State"]["Pid"]
            is_left &= service_of(other) != COMPANION
            self._require(not is_left, f"{container['Name']} stops before {other['Name']}")

    def on_state(self, view) -> None:
        """Check that a group is on one node, and serves only while its members run."""
        mains = view.active_tasks(main.id) if (main := view.service_by_name(MAIN)) else ()
        if self._era != self.world.era:  # the cluster went back to an older state
            self._era, self._members = self.world.era, set()
        for sidecar in filter(None, map(view.service_by_name, SIDECARS)):
            self._check_release(view, main, sidecar)
            running = set()
            for task in view.active_tasks(sidecar.id):
                owner = view.task(task.main_task)
                is_beside = owner and owner.is_active and owner.node_id == task.node_id
                self._require(is_beside, f"{task.name} is wanted without its main task")
                if task.status.state is TaskState.RUNNING and not task.status.halted:
                    running.add(task.main_task)
            waiting = (task.id for task in mains if task.status.state < TaskState.RUNNING)
            self._members.update((sidecar.id, ident) for ident in (*running, *waiting))
            for task in (main for main in mains if main.serves):
                is_whole = task.id in running or (sidecar.id, task.id) not in self._members
                self._require(is_whole, f"{task.name} serves without {sidecar.spec.name}")

    def _check_release(self, view, main, sidecar) -> None:
        """Check that a release gives the new version of a sidecar only to its canaries."""
        if not (main and main.release and sidecar.fallback and sidecar.update_status.with_main):
            return
        tasks = [t for t in view.active_tasks(sidecar.id) if t.spec_version == sidecar.spec_version]
        key = sidecar.id, sidecar.spec_version, main.spec_version
        earlier = self._released.setdefault(key, {task.id for task in tasks})
        for task in tasks if sidecar.update_status.state is UpdateState.UPDATING else ():
            is_allowed = task.id in earlier or main.is_canary(view.task(task.main_task))
            self._require(is_allowed, f"{task.name} has the new version beside a stable task")

    def check(self) -> None:
        """Check that each main container has exactly one of each sidecar in its namespace."""
        leader = self.world.leader()
        names = [n for n in SIDECARS if leader and leader.manager.replica.view.service_by_name(n)]
        for machine in self.world.machines.values():
            mains = sorted(container["State"]["Pid"] for container in machine.engine.running(MAIN))
            for name in names:
                joined = sorted(container["Joined"] for container in machine.engine.running(name))
                self._require(joined == mains, f"{name} on {machine} is in {joined}, not {mains}")
                self.world.counts["group complete"] += bool(mains)

    def _require(self, condition: object, text: str) -> None:
        self.world.checks.require(condition, 18, text)
