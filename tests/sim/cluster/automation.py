"""Services that swarmlet itself scales, moves, releases and starts (promises 10 to 13).

``shop`` sleeps and grows, and gets updates that pause. ``api`` is released in steps, to a client
that keeps its connection. ``worker`` is busy without clients. ``vip`` preempts all it can.
``site`` scales by the requests that one machine's proxy keeps serving, whatever its daemon does.
``import`` must run once. ``backup`` hangs, and no node can run ``report``.
"""

from itertools import cycle

import trio
from swarmlet.control.https.requests import SERVES_WHILE_DOWN
from swarmlet.model.https.requests import RouteLoad
from swarmlet.model.objects import EvictionReason
from swarmlet.model.schedules.runs import RunState
from swarmlet.rpc.core.messages import RequestReport

from tests.sim.cluster.traffic import Connection, connect
from tests.sim.cluster.users import SECOND, service_spec

SHOP_PORT, API_PORT = 8001, 8002

#: Seconds after the faults for a client to be served, and for a corrected job to complete.
WITHIN = 120.0

#: Seconds within which the leader learns of a connection, or of the loss of its node.
REPORTED_WITHIN = 6.0


def _spec(name: str, image: str, replicas: int, cpus: float, labels: dict, **more) -> dict:
    reserved = {"Resources": {"Reservations": {"NanoCPUs": round(cpus * SECOND)}}}
    if port := more.pop("port", 0):
        more["EndpointSpec"] = {"Ports": [{"PublishedPort": port, "TargetPort": 80}]}
    more["Labels"] = {f"swarmlet.{key}": value for key, value in labels.items()}
    return service_spec(name, image, replicas, template=reserved | more.pop("template", {}), **more)


def _specs() -> list[dict]:
    quick = {"scale.min": "0", "scale.idle": "5s", "scale.interval": "1s", "scale.warmup": "2s"}
    shop = quick | {"scale.max": "3", "scale.rate": "1", "scale.down-window": "2s"}
    worker = quick | {"scale.max": "2", "scale.cpu": "0.5"}
    site = quick | {"scale.max": "2", "scale.requests": "50", "scale.down-window": "0s"}
    site |= {"scale.min": "1", "http.hosts": "site.test", "http.port": "80", "http.tls": "off"}
    update = {"UpdateConfig": {"Parallelism": 1, "Order": "start-first", "Monitor": 2 * SECOND}}
    once = {"RestartPolicy": {"Condition": "none"}}
    nowhere = {"Placement": {"Constraints": ["node.labels.typo==1"]}}
    schedule, job = {"schedule": "@every 10s"}, {"Mode": {"ReplicatedJob": {}}}
    return [
        _spec("shop", "serves:1", 1, 1, shop, port=SHOP_PORT, **update),
        _spec("api", "serves:1", 1, 0, {"update.steps": "10%:4s,100%"}, port=API_PORT, **update),
        _spec("worker", "computes:1", 1, 0, worker, port=8003),
        _spec("site", "serves:1", 2, 0, site),
        _spec("import", "serves:1", 2, 1, {"placement.priority": "-1"}, template=once),
        _spec("vip", "serves:1", 0, 3.5, {"placement.priority": "1"}),
        _spec("backup", "serves:1", 1, 0, schedule | {"schedule.timeout": "6s"}, **job),
        _spec("report", "completes:1", 1, 0, schedule, template=nowhere, **job),
    ]


class Automation:
    def __init__(self, world) -> None:
        self.world = world
        self.kept_connection: Connection | None = None
        self._shop_replicas = 1
        self._has_shop_served = self._has_bad_version_passed = False
        #: The node that gets the site's requests, and when it was last seen not to be down.
        self._entry_id, self._entry_up_at = "", 0.0
        self._site_change = ""
        self._specs: dict[str, dict] = {}

    async def create(self, *names: str) -> None:
        """Create the named services of ``_specs``, and include them in the final checks."""
        self._specs |= {spec["Name"]: spec for spec in _specs() if spec["Name"] in names}
        for name in names:
            await self._insist("POST", "/services/create", self._specs[name], also=409)

    async def run(self) -> None:
        await self.create(*(spec["Name"] for spec in _specs()))
        async with trio.open_nursery() as nursery:
            for user in (self._visit_shop, self.keep_connection, self._deploy, self._shift_tasks):
                nursery.start_soon(user)
            nursery.start_soon(self.report_requests)

    async def _insist(self, method: str, path: str, body: object = None, *, also: int) -> None:
        while not (answer := await self.world.call(method, path, body)).ok:
            if answer.status == also:
                return
            self.world.checks.require(answer.status != 400, 8, f"{path} is refused: {answer}")
            await trio.sleep(1.0)

    async def edit(self, name: str, *, image: str = "", replicas: int | None = None) -> bool:
        """Change a service's image or replicas, and remove its placement constraints."""
        if not (answer := await self.world.call("GET", f"/services/{name}")).ok:
            return False
        spec, template = answer.body["Spec"], answer.body["Spec"]["TaskTemplate"]
        template["ContainerSpec"]["Image"] = image or template["ContainerSpec"]["Image"]
        template.pop("Placement", None)
        if replicas is not None:
            spec["Mode"]["Replicated"]["Replicas"] = replicas
        self.world.note(None, "edit", service=name, image=image, replicas=replicas)
        path = f"/services/{name}/update?version={answer.body['Version']['Index']}"
        return (await self.world.call("POST", path, spec)).ok

    async def _activate(self, machine) -> bool:
        answer, _ = await self.world.admin.edit_node(machine.last_node_id, Availability="active")
        return answer.ok

    # Users.

    async def _visit_shop(self) -> None:
        """Send the shop a random mix of quiet times, single clients and peaks."""
        while True:
            await self.visit(self.world.rng.choice((3, 3, 40)))
            await trio.sleep(self.world.rng.choice((2, 20)))

    async def visit(self, times: int) -> None:
        for _ in range(times):
            self._has_shop_served |= bool(connect(self.world, SHOP_PORT))
            await trio.sleep(0.2)

    async def keep_connection(self) -> None:
        """Keep one connection to ``api`` open, as a proxy does; reconnect when its task is gone."""
        while True:
            leader = self.world.leader()
            if leader and not self._is_api_in_use(leader.manager.replica.view, seconds=0):
                self.kept_connection = connect(self.world, API_PORT)
            await trio.sleep(0.5)

    def _is_api_in_use(self, view, seconds: float = REPORTED_WITHIN) -> bool:
        """Whether the kept connection has been open for ``seconds``, to a task that serves."""
        kept = self.kept_connection
        if not (kept and kept.is_open) or trio.current_time() - kept.since < seconds:
            return False
        task = view.task(kept.container["Name"].rpartition(".")[2])
        return task is not None and task.is_active and task.node_id not in view.down_nodes()

    async def report_requests(self) -> None:
        """Stand in for the proxies: the last machine's has 100 requests a second, others none."""
        while True:
            *others, entry = self.world.machines.values()
            leader = self.world.leader()
            site = leader and leader.manager.replica.view.service_by_name("site")
            for membership in filter(None, (machine.membership for machine in others)):
                membership.agent.session.report_requests(RequestReport())
            if site and entry.membership:
                self._entry_id = entry.last_node_id
                report = RequestReport(routes={site.id: {"site.test": RouteLoad(100)}})
                entry.membership.agent.session.report_requests(report)
            await trio.sleep(2.0)

    def _check_site(self, view) -> None:
        now, site = trio.current_time(), view.service_by_name("site")
        if self._entry_id not in view.down_nodes():
            self._entry_up_at = now
        before = self._site_change
        self._site_change = site.scaling.message if site and site.scaling else ""
        if self._site_change != before and self._site_change.startswith("2 -> 1"):
            is_gone = not view.node(self._entry_id) or now - self._entry_up_at > SERVES_WHILE_DOWN
            self.world.checks.require(is_gone, 11, f"the busy site shrinks: {self._site_change}")

    async def _deploy(self) -> None:
        rng = self.world.rng
        await trio.sleep(rng.choice((0, 25)))  # a paused update would keep the shop awake
        while True:
            await self.world.pause(16.0)
            if rng.random() < 0.6 and self._has_shop_served:
                await self.edit("shop", image=rng.choice(("missing:1", "missing:2", "serves:2")))
                await trio.sleep(3.0)
                await self.visit(40)
            elif self.kept_connection:
                await self.edit("api", image=rng.choice(("refuses:1", "refuses:1", "serves:2")))

    async def _shift_tasks(self) -> None:
        world = self.world
        demands = cycle((len(world.machines), 0))
        while True:
            await world.pause(12.0)
            if world.rng.random() < 0.5:
                await self.edit("vip", replicas=next(demands))
            else:
                services = ["shop", "api", "worker", "import"]
                await world.call("POST", "/swarmlet/rebalance", {"Services": services})

    # Promises.

    def on_state(self, view) -> None:
        """Check the promises of automated services against each committed state."""
        require, counts = self.world.checks.require, self.world.counts
        self._check_site(view)
        if worker := view.service_by_name("worker"):
            require(worker.spec.replicas, 11, "the busy worker is put to sleep")
        for task in view.tasks():
            if task.eviction and task.eviction.reason is not EvictionReason.DRAIN:
                counts[task.eviction.reason.value] += 1
                require(task.service_name != "import", 11, f"{task.name} gets {task.eviction}")
        if (api := view.service_by_name("api")) and (status := api.update_status):
            counts["step without clients"] += bool(api.release and api.release.inconclusive)
            is_bad = api.spec.task_template.container.image == "refuses:1"
            had_passed = self._has_bad_version_passed
            self._has_bad_version_passed = is_bad and (api.release is None or api.release.step > 0)
            if self._has_bad_version_passed and not had_passed and api.release:
                require(status.untested_steps, 12, f"an untested step passes in silence: {status}")
                require(
                    not self._is_api_in_use(view),
                    12,
                    f"a step passes while all clients use the old version: {status}",
                )
        if shop := view.service_by_name("shop"):
            before, self._shop_replicas = self._shop_replicas, shop.spec.replicas
            is_paused = shop.update_status is not None and shop.update_status.state.paused
            counts["fell asleep"] += before > shop.spec.replicas == 0
            counts["woke"] += shop.spec.replicas > before == 0
            counts["grew while paused"] += is_paused and shop.spec.replicas > before
            require(not is_paused or shop.spec.replicas >= before, 10, "shop shrinks while paused")
        if (backup := view.service_by_name("backup")) and (runs := view.schedule(backup.id)):
            counts["run timed out"] += any(run.timed_out for run in runs.runs)

    async def check(self) -> None:
        """Check that the shop serves and that corrected jobs complete, then remove the services."""
        world, problem = self.world, (8, "nothing was looked at")
        with trio.move_on_after(WITHIN):
            await self.create(*self._specs)
            for machine in world.machines.values():
                while not await self._activate(machine):  # noqa: ASYNC110
                    await trio.sleep(1.0)
            edits = (("vip", {"replicas": 0}), ("report", {}), ("backup", {"image": "completes:1"}))
            for name, changes in edits:
                while name in self._specs and not await self.edit(name, **changes):  # noqa: ASYNC110
                    await trio.sleep(1.0)
            while problem := self._find_problem():  # noqa: ASYNC110
                await trio.sleep(1.0)
        if problem:
            world.checks.fail(*problem)
        self.kept_connection = None
        with trio.move_on_after(WITHIN):
            for name in self._specs:
                await self._insist("DELETE", f"/services/{name}", also=404)

    def _find_problem(self) -> tuple[int, str] | None:
        if not (leader := self.world.leader()):
            return 8, "there is no leader"
        view = leader.manager.replica.view
        if "shop" in self._specs:
            shop, is_served = view.service_by_name("shop"), connect(self.world, SHOP_PORT)
            running = sum(len(m.engine.running("shop")) for m in self.world.machines.values())
            if not is_served or running < shop.spec.replicas:
                wanted = shop.spec.replicas
                return 10, f"{running} of {wanted} tasks of shop run: {shop.update_status}"
        for name in sorted(self._specs.keys() & {"report", "backup"}):
            runs = view.schedule(view.service_by_name(name).id)
            if not (runs and runs.last(RunState.COMPLETE)):
                return 13, f"the corrected job {name} does not complete: {runs}"
        return None
