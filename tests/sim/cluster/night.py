"""A night of faults with a receiver of notifications: each problem once, and each end once.

``python -m tests.sim.cluster.night SEED SECONDS`` runs one night.
"""

import json
import sys
import tempfile
from collections import Counter, defaultdict
from itertools import count
from pathlib import Path

import trio
import trio._core._run
from swarmlet.features.notifications import sender
from swarmlet.host import probe
from swarmlet.model.disks import DiskSpace
from swarmlet.model.notifications.records import DeliveryResult

from tests.sim.cluster.edges import here, simulated_edges
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.users import SECOND, service_spec
from tests.sim.cluster.world import World

#: Seconds within which a message must arrive. The end of a problem that returns takes 30 minutes.
ARRIVES_WITHIN = 2_400.0


class Night(World):
    """Three managers and a worker. Long faults are reported, while short ones hit the leader."""

    def __init__(self, seed: int, root: Path, seconds: float) -> None:
        super().__init__(seed, root, seconds=seconds, nodes=4)
        self.is_automated, self._promotions, self.owner = False, 2, None
        self.worker = self.machines["n4"]
        #: The statuses of each problem, by kind and object: as caused, and as received.
        self.expected, self.received = defaultdict(list), defaultdict(list)
        self.messages: dict[str, dict] = {}
        self.heartbeats: list[float] = []
        self.is_receiver_away = False
        self._severities: dict[str, str] = {}
        self._full: set = set()
        self._numbers = count(1)

    def replacements(self) -> list[tuple[object, str, object]]:
        return [(sender, "send_request", self._receive), (probe, "disk_space", self._disk_space)]

    def _disk_space(self, _paths) -> list[DiskSpace]:
        return [DiskSpace(path="/", size=100, free=5 if here() in self._full else 50)]

    async def _receive(self, _url: str, request) -> DeliveryResult:
        await trio.sleep(self.rng.choice((0.05, 0.05, 8.0)))
        if request.method == "GET":
            self.heartbeats.append(trio.current_time())
        elif self.is_receiver_away:
            return DeliveryResult(ok=False, answer="HTTP 503")
        else:
            self._accept(json.loads(request.body))
        return DeliveryResult(ok=True, answer="HTTP 200")

    def _accept(self, message: dict) -> None:
        self.note(here(), "message", title=message["Title"])
        if message["ID"] in self.messages:
            self.counts["repeated message"] += 1
            return
        self.messages[message["ID"]] = message
        for problem in (p for p in message["Problems"] if p["Kind"] != "receiver-failing"):
            statuses = self.received[problem["Kind"], problem["Object"]]
            has_new_severity = self._severities.get(problem["ID"]) != problem["Severity"]
            self._severities[problem["ID"]] = problem["Severity"]
            # A problem that has become worse is rightly reported again.
            if statuses[-1:] != [problem["Status"]] or not has_new_severity:
                statuses.append(problem["Status"])
        if self.rng.random() < 0.1:
            self.counts["leader lost before it stored a delivery"] += 1
            here().kill()

    async def _run(self) -> None:
        async with trio.open_nursery() as self.nursery:
            for machine in self.machines.values():
                self.nursery.start_soon(machine.supervise)
            await self._form_cluster()
            for form in ("json", "heartbeat"):
                await self._write(
                    "/swarmlet/receivers/create", {"URL": f"http://{form}/", "Form": form}
                )
            pinned = {"Placement": {"Constraints": ["node.hostname==n4"]}}
            for number in range(3):
                spec = service_spec(f"pinned{number}", "serves:1", 2, template=pinned)
                await self._write("/services/create", spec)
            self.nursery.start_soon(self._disturb)
            until = trio.current_time() + self.seconds
            faults = (
                self._lose_worker,
                self._fill_disk,
                self._crash,
                self._fail_job,
                self._roll_back,
            )
            async with trio.open_nursery() as nursery:
                for fault in faults:
                    nursery.start_soon(self._repeat, fault, until)
            await trio.sleep(90.0)
            self.stop()

    async def _write(self, path: str, body: object = None, method: str = "POST") -> None:
        """Repeat a request until it, or an attempt without an answer, has had its effect."""
        while (await self.call(method, path, body)).status not in {200, 201, 404, 409}:  # noqa: ASYNC110
            await trio.sleep(1.0)

    async def _set_image(self, name: str, image: str) -> None:
        while True:
            if (answer := await self.call("GET", f"/services/{name}")).ok and not answer.is_stale:
                spec, version = answer.body["Spec"], answer.body["Version"]["Index"]
                spec["TaskTemplate"]["ContainerSpec"]["Image"] = image
                written = await self.call(
                    "POST", f"/services/{name}/update?version={version}", spec
                )
                if written.ok:
                    return
            await trio.sleep(1.0)

    async def _disturb(self) -> None:
        """Faults that are too short for a message: lost leaders, and a receiver that is away."""
        faults = self.faults
        while True:
            await trio.sleep(self.rng.uniform(30, 90))
            self.is_receiver_away = self.rng.random() < 0.25
            if leader := self.leader():
                fault = self.rng.choice(
                    (faults.crash, faults.power_cut, faults.isolation, faults.restart)
                )
                self.note(leader, f"fault: {fault.__name__}")
                self.counts["lost leader"] += 1
                await fault(leader)

    async def _repeat(self, fault, until: float) -> None:
        await trio.sleep(self.rng.uniform(5, 30))
        while trio.current_time() < until:
            await fault()
            await trio.sleep_until(min(until, trio.current_time() + self.rng.expovariate(1 / 900)))

    async def _expect(self, kind: str, name: str, status: str) -> None:
        self.note(None, "expected", kind=kind, name=name, status=status)
        self.expected[kind, name].append(status)
        with trio.move_on_after(ARRIVES_WITHIN):
            while len(self.received[kind, name]) < len(self.expected[kind, name]):  # noqa: ASYNC110
                await trio.sleep(1.0)
        await trio.sleep(self.rng.uniform(0, 60))

    async def _lose_worker(self) -> None:
        self.worker.power_off()
        await self._expect_with_pinned("problem")
        self.worker.power_on()
        await self._expect_with_pinned("resolved")

    async def _expect_with_pinned(self, status: str) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._expect, "node-down", "n4", status)
            for number in range(3):
                nursery.start_soon(self._expect, "service-unhealthy", f"pinned{number}", status)

    async def _fill_disk(self) -> None:
        self._full.add(machine := self.machines[f"n{self.rng.randint(1, 3)}"])
        await self._expect("disk-full", machine.name, "problem")
        self._full.remove(machine)
        await self._expect("disk-full", machine.name, "resolved")

    async def _create(self, prefix: str, image: str, **more) -> str:
        name = f"{prefix}{next(self._numbers)}"
        template = {"Placement": {"Constraints": ["node.role==manager"]}} | more.pop("template", {})
        await self._write("/services/create", service_spec(name, image, template=template, **more))
        return name

    async def _crash(self) -> None:
        name = await self._create("web", "crashes:1")
        await self._expect("service-unhealthy", name, "problem")
        await self._set_image(name, "serves:1")
        await self._expect("service-unhealthy", name, "resolved")
        await self._write(f"/services/{name}", method="DELETE")

    async def _fail_job(self) -> None:
        once = {"RestartPolicy": {"Condition": "none"}}
        name = await self._create("job", "crashes:1", Mode={"ReplicatedJob": {}}, template=once)
        await self._expect("job-failed", name, "problem")
        await self._write(f"/services/{name}", method="DELETE")
        await self._expect("job-failed", name, "resolved")

    async def _roll_back(self) -> None:
        update = {"FailureAction": "rollback", "Monitor": 30 * SECOND}
        name = await self._create("api", "serves:1", UpdateConfig=update)
        await trio.sleep(10.0)
        await self._set_image(name, "crashes:1")
        await self._expect("service-rollback", name, "event")
        await self._write(f"/services/{name}", method="DELETE")


def simulate_night(seed: int, seconds: float) -> Night:
    """Run a night in which new faults begin for ``seconds``."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as root:
        night = Night(seed, Path(root), seconds)
        trio._core._run._r.seed(seed)
        edges = [*night.checks.replacements(), *night.replacements()]
        with simulated_edges(night), replaced(edges):
            trio.run(night.run, clock=night.clock)
    return night


if __name__ == "__main__":
    result = simulate_night(int(sys.argv[1]), float(sys.argv[2]))
    keys = sorted({*result.expected, *result.received})
    wrong = {
        k: (result.expected[k], result.received[k])
        for k in keys
        if result.expected[k] != result.received[k]
    }
    lines = [
        line for line in result.story if any(w in line for w in ("message", "expected", "fault"))
    ]
    totals = Counter(status for statuses in result.received.values() for status in statuses)
    counted = {
        k: result.counts[k]
        for k in ("lost leader", "repeated message", "leader lost before it stored a delivery")
    }
    sys.stdout.write(
        "\n".join(
            [*lines, f"{dict(totals)} {counted}", f"wrong: {wrong} {result.checks.failure}", ""]
        )
    )
    sys.exit(bool(wrong or result.checks.failure))
