"""A user who updates and moves members that have a budget, and the check of promise 19."""

from swarmlet.model.budgets import MIN_AVAILABLE, NAME

from tests.sim.cluster.users import SECOND, change_service, service_spec

#: Three members, as one service or as one service each.
SHAPES = ({"voters": 3}, {"voter-a": 1, "voter-b": 1, "voter-c": 1})
MAJORITY = 2


def voter_spec(name: str, replicas: int, order: str = "stop-first") -> dict:
    all_at_once = {"Parallelism": 0, "Monitor": 2 * SECOND, "Order": order}
    return service_spec(
        name,
        "serves:1",
        replicas,
        Labels={MIN_AVAILABLE.name: str(MAJORITY), NAME.name: "voters"},
        UpdateConfig=all_at_once | {"FailureAction": "rollback"},
        RollbackConfig=all_at_once,
    )


class VoterUser:
    def __init__(self, world) -> None:
        self.world = world
        #: The slot of each task that served in the state before.
        self._serving: dict[str, tuple] = {}
        self._era = 0

    async def run(self) -> None:
        world, rng = self.world, self.world.rng
        shape = rng.choice(SHAPES)
        while True:
            for name, replicas in shape.items():
                answer = await world.call("GET", f"/services/{name}")
                if answer.status == 404:
                    spec = voter_spec(name, replicas, rng.choice(("stop-first", "start-first")))
                    await world.call("POST", "/services/create", spec)
                elif answer.ok and rng.random() < 0.7:
                    action = rng.choice(("update", "update", "break", "roll back"))
                    await change_service(world, answer.body, action, replicas)
            await world.pause(4.0)
            if rng.random() < 0.3:
                await world.call("POST", "/swarmlet/rebalance", {})

    def on_state(self, view) -> None:
        """Check that no entry stops a serving member on purpose and leaves too few."""
        ready = {node.id for node in view.nodes() if node.status.state == "ready"}
        running = [
            task
            for task in view.tasks()
            if task.service_name.startswith("voter")
            and task.status.state.name == "RUNNING"
            and task.node_id in ready
        ]
        serving = {task.id: task.slot_key for task in running if task.serves and task.is_active}
        before = self._serving if self._era == self.world.era else {}
        self._serving, self._era = serving, self.world.era
        left = set(serving.values())
        for task in running:
            if task.id in before and not task.is_active and task.slot_key not in left:
                self.world.counts["member stopped within its budget"] += 1
                text = f"{task.name} is stopped, and {len(left)} of 3 members are left"
                self.world.checks.require(len(left) >= MAJORITY, 19, text)
