"""An observer outside the cluster: each outage that it sees must be listed and notified.

It finds outages by looking at the containers, without asking the product.
"""

import json
from contextlib import asynccontextmanager

import trio
from swarmlet.features.notifications import sender
from swarmlet.model.notifications.records import DeliveryResult

from tests.sim.cluster.engine import listens
from tests.sim.cluster.replacing import replaced

PROMISE = 21

#: Seconds without service, or past the time when work was due, after which the observer must know.
PATIENCE = 120.0
#: A new leader may need this many seconds for a message: it watches for a minute, and collects.
NEW_LEADER = 90.0

#: Seconds in which a new leader starts the work that has waited for one.
RESUMES_WITHIN = 10.0

RECEIVER = {"URL": "http://observer/", "Form": "json", "Name": "observer"}


class Observer:
    """``servers`` are the services that it calls, and ``jobs`` the periods of scheduled ones."""

    def __init__(self, world, servers: tuple[str, ...], jobs: dict[str, float]) -> None:
        self.world, self._servers, self._jobs = world, servers, jobs
        #: The problems of all messages, in order.
        self.received: list[dict] = []
        #: The services and jobs for which its patience has run out, and those ever listed.
        self.missed, self.listed = set[str](), set[str]()
        self._well_at = dict.fromkeys((*servers, *jobs), world.clock.now)
        self._versions: dict[str, int] = {}
        self._edited_at = dict(self._well_at)
        self._completed = world.completions.copy()

    def replacements(self) -> list[tuple[object, str, object]]:
        return [(sender, "send_request", self.receive)]

    def begin_anew(self) -> None:
        """Restart all deadlines, because a service or the receiver has just been created."""
        self._well_at = dict.fromkeys(self._well_at, self.world.clock.now)

    async def receive(self, _url: str, request) -> DeliveryResult:
        message = json.loads(request.body)
        self.world.note(
            None, "message", titles=[problem["Title"] for problem in message["Problems"]]
        )
        self.received += message["Problems"]
        return DeliveryResult(ok=True, answer="HTTP 200")

    def _answers(self, name: str, seconds: float) -> bool:
        running = (c for m in self.world.machines.values() for c in m.engine.running(name))
        return any(listens(c) and trio.current_time() >= c["RunsSince"] + seconds for c in running)

    def _is_well(self, name: str) -> bool:
        """Whether a container answers for more than a moment, or a job has completed again."""
        if name in self._servers:
            return self._answers(name, seconds=2)
        before, self._completed[name] = self._completed[name], self.world.completions[name]
        return self._completed[name] > before

    def _note_edit(self, name: str, now: float) -> None:
        leader = self.world.leader()
        service = leader and leader.manager.replica.view.service_by_name(name)
        if service and service.spec_version != self._versions.setdefault(
            name, service.spec_version
        ):
            self._versions[name], self._edited_at[name] = service.spec_version, now

    def _was_told(self, name: str) -> bool:
        last = {p["ID"]: p for p in self.received if p["Service"] == name}
        return any((p["Status"], p["Severity"]) == ("problem", "outage") for p in last.values())

    def _leadership(self) -> tuple | None:
        leader = self.world.leader()
        return leader and (leader, leader.manager.member.leadership.term, self.world.era)

    async def watch(self) -> None:
        world, term, led_since = self.world, self._leadership(), -NEW_LEADER
        titles: list[str] = []
        while True:
            await trio.sleep(2.0)
            answer, now = await world.call("GET", "/swarmlet/problems"), trio.current_time()
            if self._leadership() != term:
                term, led_since = self._leadership(), now
            if not answer.ok:
                continue
            listed = {problem["Service"] or problem["Object"] for problem in answer.body}
            before, titles = titles, [problem["Title"] for problem in answer.body]
            if titles != before:
                world.note(None, "listed", titles=titles)
            self.listed |= listed
            for name, well_at in self._well_at.items():
                self._note_edit(name, now)
                if self._is_well(name):
                    self._well_at[name] = now
                elif now - well_at > PATIENCE + self._jobs.get(name, 0) and not answer.is_stale:
                    world.counts["observer's patience ran out"] += 1
                    self.missed.add(name)
                    is_listed = name in listed or now - led_since < RESUMES_WITHIN
                    # Nobody can know yet that a new version will crash.
                    is_listed |= name in self._servers and self._answers(name, seconds=0)
                    world.checks.require(is_listed, PROMISE, f"{name} is not listed")
                    is_told = self._was_told(name) or now - led_since < NEW_LEADER
                    # Each new version gets time to start, so several in a row put a message off.
                    is_told |= now - self._edited_at[name] < PATIENCE
                    world.checks.require(is_told, PROMISE, f"no message says that {name} is out")


@asynccontextmanager
async def observed(world, *servers: str, **jobs: float):
    """Add a receiver, and check the observer's promise until the block ends."""
    observer = Observer(world, servers, jobs)
    with replaced(observer.replacements()):
        await world.request("POST", "/swarmlet/receivers/create", RECEIVER)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(observer.watch)
            yield observer
            nursery.cancel_scope.cancel()
        await world.request("DELETE", "/swarmlet/receivers/observer")
