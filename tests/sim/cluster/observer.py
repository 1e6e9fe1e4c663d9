"""An observer outside the cluster: what it suffers must be listed and sent, and nothing else.

It knows containers, the list of problems and its receiver, and none of the product's judgments.
"""

import json
from contextlib import asynccontextmanager

import trio
from swarmlet.features.notifications import sender
from swarmlet.host import probe
from swarmlet.model.notifications.records import DeliveryResult

from tests.sim.cluster.edges import replaced
from tests.sim.cluster.engine import listens, service_of

PROMISE = 21

#: Seconds without service, or past the time when work was due, after which the observer must know.
PATIENCE = 120.0
#: A leader that is lost delays a message by up to this many seconds.
NEW_LEADER = 60.0


class Observer:
    """``servers`` are the services that it calls, and ``jobs`` the periods of scheduled ones."""

    def __init__(self, world, servers: tuple[str, ...], jobs: dict[str, float]) -> None:
        self.world, self._servers, self._jobs = world, servers, jobs
        #: The problems of all messages, in order.
        self.received: list[dict] = []
        #: The services and jobs for which its patience has run out, and those ever listed.
        self.missed, self.listed = set[str](), set[str]()
        self._well_at = dict.fromkeys((*servers, *jobs), trio.current_time())
        self._completed: set[str] = set()

    async def receive(self, _url: str, request) -> DeliveryResult:
        message = json.loads(request.body)
        self.world.note(None, "message", title=message["Title"])
        self.received += message["Problems"]
        return DeliveryResult(ok=True, answer="HTTP 200")

    def _is_well(self, name: str) -> bool:
        """Whether a container answers for more than a moment, or a job has completed again."""
        engines = [machine.engine for machine in self.world.machines.values()]
        if name in self._servers:
            running = (c for engine in engines for c in engine.running(name))
            return any(listens(c) and trio.current_time() > c["RunsSince"] + 2 for c in running)
        own = (c for e in engines for c in e.containers.values() if service_of(c) == name)
        ended = (c for c in own if c["State"]["Status"] == "exited")
        new = {c["Id"] for c in ended if not c["State"]["ExitCode"]} - self._completed
        self._completed |= new
        return bool(new)

    def _was_told(self, name: str) -> bool:
        last = {p["ID"]: p for p in self.received if p["Service"] == name}
        return any((p["Status"], p["Severity"]) == ("problem", "outage") for p in last.values())

    async def watch(self) -> None:
        world, leader, led_since = self.world, self.world.leader(), -NEW_LEADER
        while True:
            await trio.sleep(2.0)
            now = trio.current_time()
            if world.leader() is not leader:
                leader, led_since = world.leader(), now
            if not (answer := await world.call("GET", "/swarmlet/problems")).ok:
                continue
            listed = {problem["Service"] or problem["Object"] for problem in answer.body}
            self.listed |= listed
            for name, well_at in self._well_at.items():
                if self._is_well(name):
                    self._well_at[name] = now
                elif now - well_at > PATIENCE + self._jobs.get(name, 0):
                    self.missed.add(name)
                    world.checks.require(name in listed, PROMISE, f"{name} is not listed")
                    is_told = self._was_told(name) or now - led_since < NEW_LEADER
                    world.checks.require(is_told, PROMISE, f"no message says that {name} is out")


@asynccontextmanager
async def observed(world, *servers: str, **jobs: float):
    """Add a receiver, and check the observer's promise until the block ends."""
    observer = Observer(world, servers, jobs)
    with replaced(
        [(sender, "send_request", observer.receive), (probe, "disk_space", lambda _: ())]
    ):
        receiver = {"URL": "http://observer/", "Form": "json", "Name": "observer"}
        await world.request("POST", "/swarmlet/receivers/create", receiver)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(observer.watch)
            yield observer
            nursery.cancel_scope.cancel()
        await world.request("DELETE", "/swarmlet/receivers/observer")
