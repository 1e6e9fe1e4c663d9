"""A user who runs a database with copies, updates and moves it, and checks it (promise 34)."""

import trio

from tests.sim.cluster.postgres import edges
from tests.sim.cluster.postgres.clients import Clients
from tests.sim.cluster.postgres.server import Server
from tests.sim.cluster.users import service_spec

SERVICE, VOLUME = "sql", "pgdata"
IMAGES = ("commits:1", "commits:2")
LABEL = "swarmlet.volumes.database"

#: Seconds within which a database is protected again after the faults, and is an ordinary one
#: after the removal of its label.
PROTECTED_WITHIN = 240.0
ORDINARY_WITHIN = 30.0

#: Seconds within which a trial replay is repeated after faults have spoilt two.
TRIED_WITHIN = 900.0


class DatabaseUser:
    def __init__(self, world) -> None:
        self.world = world
        self.clients = Clients(world)
        #: By the ID of its container: each server that runs.
        self.servers: dict[str, Server] = {}
        self.spec: dict = {}
        #: The least and the most time that a server's start, its checkpointer and a replay take.
        self.start_seconds = (0.2, 2.0)
        self.checkpointer_seconds = (0.0, 1.5)
        self.replay_seconds = (0.2, 2.0)
        #: What a container does with the data folder before it starts its server.
        self.before_start = None
        #: The time that a receiver takes to write what it has got.
        self.flush_seconds = 0.005
        for machine in world.machines.values():
            machine.engine.images.update(IMAGES)

    def replacements(self) -> list[tuple[object, str, object]]:
        return edges.replacements()

    @property
    def home(self):
        """The machine that has last acknowledged a commit."""
        return self.clients.server and self.clients.server.machine

    @property
    def group(self):
        leader = self.world.leader()
        return leader and leader.manager.replica.view.volumes.get(VOLUME)

    def complete_copies(self) -> list:
        """The machines whose copies the cluster counts as complete."""
        copies = self.group.copies if self.group else ()
        return [self.world.volumes.machine_of(c.node_id) for c in copies if c.is_complete]

    # What happens in the engines.

    def on_start(self, machine, container: dict) -> None:
        if container["Image"] in IMAGES:
            container["Config"]["Env"] = ["PGDATA=/data"]
            self.servers[container["Id"]] = Server(self, machine, container)

    def on_stop_signal(self, container_id: str) -> None:
        if server := self.servers.get(container_id):
            server.shut_down()

    def on_end(self, container_id: str) -> None:
        if server := self.servers.pop(container_id, None):
            server.kill()

    # What the user does.

    async def create(self, copies: int = 2, labels: dict | None = None, **more) -> None:
        labels = {LABEL: "postgres", "swarmlet.volumes.copies": str(copies), **(labels or {})}
        mounts = {"Mounts": [{"Type": "volume", "Source": VOLUME, "Target": "/data"}]}
        self.spec = service_spec(SERVICE, IMAGES[0], container=mounts, Labels=labels, **more)
        answer = await self.world.call("POST", "/services/create", self.spec)
        assert answer.ok, answer

    async def deploy(self) -> bool:
        answer = await self.world.call("GET", f"/services/{SERVICE}")
        if answer.status == 404:
            return (await self.world.call("POST", "/services/create", self.spec)).ok
        if not answer.ok:
            return False
        path = f"/services/{SERVICE}/update?version={answer.body['Version']['Index']}"
        return (await self.world.call("POST", path, self.spec)).ok

    async def run(self) -> None:
        rng = self.world.rng
        actions = (self.update, self.crash, self.recreate, self._move, self._drain, self._pause)
        actions = rng.sample((*actions, self._change_copies, self._go_without_label), 3)
        while True:
            await self.world.pause(12.0)
            self.world.faults.maybe_set_trap(rng.choice(list(self.world.machines.values())))
            await rng.choice(actions)()

    async def update(self) -> None:
        container = self.spec["TaskTemplate"]["ContainerSpec"]
        container["Image"] = IMAGES[container["Image"] == IMAGES[0]]
        self.world.note(None, "update the database", image=container["Image"])
        await self.deploy()

    async def recreate(self) -> None:
        self.world.note(None, "recreate the database")
        await self.world.call("DELETE", f"/services/{SERVICE}")
        await self.deploy()

    async def _go_without_label(self) -> None:
        await self.remove_label()
        await self.world.pause(6.0)
        self.spec["Labels"][LABEL] = "postgres"
        await self.deploy()

    async def crash(self) -> None:
        for ident, server in list(self.servers.items()):
            self.world.note(server.machine, "the database crashes")
            server.machine.engine.end(ident, 1)

    async def _move(self) -> None:
        target = self.world.rng.choice(list(self.world.machines))
        await self.world.keeper.request("move", {"Node": target}, VOLUME)

    async def _drain(self) -> None:
        if machines := list(filter(None, (self.home, *self.complete_copies()))):
            await self.world.admin.drain(self.world.rng.choice(machines))

    async def _pause(self) -> None:
        for replicas in (0, 1):
            self.world.note(None, "scale the database", replicas=replicas)
            self.spec["Mode"]["Replicated"]["Replicas"] = replicas
            await self.deploy()
            await self.world.pause(6.0)

    async def _change_copies(self) -> None:
        copies = self.spec["Labels"]["swarmlet.volumes.copies"] = self.world.rng.choice("23")
        self.world.note(None, "change the copies", copies=copies)
        await self.deploy()

    # 34: the end.

    async def _expect(self, text: str, condition, within: float) -> None:
        with trio.move_on_after(within):
            while not condition():  # noqa: ASYNC110
                await trio.sleep(0.5)
            return
        self.world.checks.fail(34, f"{text}: {self.group}")

    async def expect_commits(self, within: float) -> None:
        """Wait until a commit that has yet to begin is acknowledged."""
        number = next(self.clients.numbers)
        acknowledged = self.clients.acknowledged
        await self._expect(
            "no commit goes through", lambda: max(acknowledged, default=0) > number, within
        )

    def is_protected(self) -> bool:
        """Whether commits wait for as many other machines as they should, and the cluster knows."""
        server = self.clients.server
        if not (server and server.state == "ready"):
            return False
        wanted = min(int(self.spec["Labels"]["swarmlet.volumes.copies"]), len(self.world.machines))
        awaited = {self.clients.receivers.get(name) for name in server.awaited}
        return awaited == set(self.complete_copies()) and len(awaited) == wanted - 1

    def is_tried(self) -> bool:
        """Whether each complete copy has passed a trial replay."""
        copies = [copy for copy in self.group.copies if copy.is_complete] if self.group else []
        return all(copy.trial and copy.trial.passed_at for copy in copies)

    async def _insist(self) -> None:
        with trio.move_on_after(PROTECTED_WITHIN):
            while not await self.deploy():  # noqa: ASYNC110
                await trio.sleep(1.0)

    async def check(self) -> None:
        self.clients.avoided.clear()
        self.spec["Mode"]["Replicated"]["Replicas"] = 1
        await self._insist()
        for _ in range(3):  # the leader may still change
            await self._expect("no leader", self.world.is_settled, PROTECTED_WITHIN)
            await self.world.admin.end_drains()
        await self.expect_commits(PROTECTED_WITHIN)
        if LABEL in self.spec["Labels"]:
            await self._expect("no copy is complete", self.is_protected, PROTECTED_WITHIN)
            await self._expect("no replay passes", self.is_tried, TRIED_WITHIN)
            await self.expect_commits(PROTECTED_WITHIN)
            await self.remove_label()
        await self._expect("a receiver is left", self._is_ordinary, ORDINARY_WITHIN)
        await self.expect_commits(ORDINARY_WITHIN)

    async def remove_label(self) -> None:
        self.world.note(None, "remove the database's label")
        del self.spec["Labels"][LABEL]
        await self._insist()

    def _is_ordinary(self) -> bool:
        servers = self.servers.values()
        return bool(servers) and not any(server.standbys or server.awaited for server in servers)
