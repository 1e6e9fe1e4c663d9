"""People and pipelines that use the cluster at once, through the API of any manager."""

import base64
import json
from collections import defaultdict
from itertools import count

import trio

from tests.sim.cluster.engine import read_writes
from tests.sim.linearizable import INFINITY, Op, is_linearizable

SECOND = 10**9


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def service_spec(name: str, image: str, replicas: int = 1, **more) -> dict:
    container = {"Image": image, **more.pop("container", {})}
    return {
        "Name": name,
        "TaskTemplate": {"ContainerSpec": container, **more.pop("template", {})},
        "Mode": {"Replicated": {"Replicas": replicas}},
        **more,
    }


def _is_refusal(error: str) -> bool:
    """Whether an error says that nothing was changed."""
    has_no_leader = "has no leader" in error and "may have been made" not in error
    return has_no_leader or "out of sequence" in error


class Writers:
    """Clients that write and read the label of a config, and create secrets."""

    def __init__(self, world) -> None:
        self.world = world
        self.history: dict[str, list[Op]] = defaultdict(list)
        #: The secrets whose creation was acknowledged, with the state that had them.
        self.secrets: dict[str, object] = {}
        self._numbers = count(1)

    async def run(self) -> None:
        rng = self.world.rng
        while True:
            await self.world.pause(2.0)
            await rng.choice((self._read, self._read, self._write, self._write, self._add_secret))()

    async def _read(self) -> dict | None:
        key, begun = f"register-{self.world.era}", trio.current_time()
        answer = await self.world.call("GET", f"/configs/{key}")
        if answer.status == 404:
            await self.world.call("POST", "/configs/create", {"Name": key, "Data": encoded("x")})
        if not answer.ok:
            return None
        if not answer.is_stale and key == f"register-{self.world.era}":
            value = (answer.body["Spec"].get("Labels") or {}).get("value")
            done = trio.current_time()
            self.history[key].append(Op(key, "read", 0, begun, done, value and int(value)))
        return answer.body

    async def _write(self) -> None:
        if (config := await self._read()) is None:
            return
        key, value = config["Spec"]["Name"], next(self._numbers)
        self.history[key].append(write := Op(key, "write", value, trio.current_time()))
        path = f"/configs/{config['ID']}/update?version={config['Version']['Index']}"
        spec = config["Spec"] | {"Labels": {"value": str(value)}}
        answer = await self.world.call("POST", path, spec)
        if answer.ok:
            write.done = trio.current_time()
            self.world.counts["write acknowledged"] += 1
        elif _is_refusal(str(answer.body)):
            self.history[key].remove(write)

    async def _add_secret(self) -> None:
        name, era = f"secret-{next(self._numbers)}", self.world.era
        answer = await self.world.call("POST", "/secrets/create", {"Name": name, "Data": "eA=="})
        if answer.ok and era == self.world.era:
            self.secrets[name] = self.world.checks.truth

    def check(self, secrets: set[str]) -> None:
        checks = self.world.checks
        for key, ops in self.history.items():
            seen = {op.result for op in ops}
            relevant = [op for op in ops if op.done < INFINITY or op.value in seen]
            checks.require(is_linearizable(relevant), 1, f"{key} is not linearizable: {relevant}")
        # Only a state that an operator gave up is off the true history: see Checks.choose.
        kept = {name for name, state in self.secrets.items() if checks.truth.continues(state)}
        checks.require(kept <= secrets, 1, f"acknowledged secrets are gone: {kept - secrets}")


class Deployer:
    """Deploys, scales, breaks, corrects, rolls back, removes and creates again."""

    def __init__(self, world) -> None:
        self.world = world
        self._jobs = count(1)

    async def run(self) -> None:
        call, rng = self.world.call, self.world.rng
        await call("POST", "/networks/create", {"Name": "net", "Driver": "overlay"})
        secret = await call("POST", "/secrets/create", {"Name": "key", "Data": encoded("key")})
        while True:
            name = rng.choice(("web", "api"))
            answer = await call("GET", f"/services/{name}")
            if answer.status == 404:
                await call("POST", "/services/create", self._new_spec(name, secret))
            elif answer.ok:
                await self._change(answer.body)
            if rng.random() < 0.2:
                await self._run_job()
            await self.world.pause(8.0)

    def _new_spec(self, name: str, secret) -> dict:
        rng = self.world.rng
        file = {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o444}
        secrets = (
            [{"SecretID": secret.body["ID"], "SecretName": "key", "File": file}]
            if secret.ok
            else []
        )
        update = {"Parallelism": 1, "FailureAction": "rollback", "Monitor": 3 * SECOND}
        spec = service_spec(
            name,
            "serves:1",
            rng.randint(1, 3),
            container={"Secrets": secrets},
            template={"Networks": [{"Target": "net"}] * rng.randint(0, 1)},
            UpdateConfig=update | {"Order": rng.choice(("stop-first", "start-first"))},
        )
        if rng.random() < 0.3:
            spec["Labels"] = {
                "swarmlet.update.steps": rng.choice(("50%:2s,100%", "100%:2s")),
                "swarmlet.update.max-errors": "100%",  # no connections are simulated
            }
            spec["TaskTemplate"]["Networks"] = [{"Target": "net"}]
        return spec | {"Mode": {"Global": {}}} if rng.random() < 0.2 else spec

    async def _change(self, service: dict) -> None:
        rng, spec = self.world.rng, service["Spec"]
        path = f"/services/{service['ID']}/update?version={service['Version']['Index']}"
        action = rng.choice(("scale", "update", "break", "roll back", "remove"))
        self.world.note(None, action, service=spec["Name"])
        if action == "remove":
            await self.world.call("DELETE", f"/services/{service['ID']}")
            return
        if action == "scale" and "Replicated" in spec["Mode"]:
            spec["Mode"]["Replicated"]["Replicas"] = rng.randint(0, 4)
        elif action == "roll back":
            path += "&rollback=previous"
        else:
            image = "crashes:1" if action == "break" else f"serves:{rng.randint(1, 3)}"
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = image
        await self.world.call("POST", path, spec)

    async def _run_job(self) -> None:
        name = f"job{next(self._jobs)}"
        spec = service_spec(name, "completes:1") | {"Mode": {"ReplicatedJob": {}}}
        await self.world.call("POST", "/services/create", spec)
        await self.world.pause(4.0)
        answer = await self.world.call("GET", f"/tasks?filters={_filter(service=name)}")
        if answer.ok and any(task["Status"]["State"] == "complete" for task in answer.body):
            self.world.checks.finished_jobs.add(name)
            self.world.counts["job completed"] += 1


def _filter(**filters: str) -> str:
    return json.dumps({key: [value] for key, value in filters.items()}, separators=(",", ":"))


class VolumeKeeper:
    """Runs a service that stays with its volume; updates it, and moves, saves and restores that."""

    NAME = "data"

    def __init__(self, world) -> None:
        self.world = world
        self.may_lose_writes = False

    async def run(self) -> None:
        call, rng = self.world.call, self.world.rng
        labels = {"swarmlet.volumes.policy": "move"}
        if rng.random() < 0.5:
            labels["swarmlet.volumes.every"] = "10s"
            labels |= {"swarmlet.volumes.copies": "2", "swarmlet.volumes.failover-after": "10s"}
        mounts = [{"Type": "volume", "Source": self.NAME, "Target": "/data"}]
        spec = service_spec("store", "writes:1", container={"Mounts": mounts}, Labels=labels)
        password = {"Name": "backup", "Data": encoded("RESTIC_PASSWORD=x")}
        await call("POST", "/secrets/create", password)
        answer = await call("POST", "/services/create", spec)
        assert answer.status != 400, answer
        while True:
            await self.world.pause(4.0)
            self.world.faults.maybe_set_trap(rng.choice(list(self.world.machines.values())))
            await rng.choice((self._move, self._move, self._back_up, self._update))()

    async def _request(self, action: str, body: dict) -> bool:
        """Ask for an operation; return whether it was reported as done."""
        self.world.note(None, f"volume {action}", **body)
        path = f"/swarmlet/volumes/{self.NAME}"
        answer = await self.world.call("POST", f"{path}/{action}", body)
        for _ in range(30 if answer.ok and answer.body["ID"] else 0):
            await trio.sleep(1.0)
            request = await self.world.call("GET", f"{path}/requests/{answer.body['ID']}")
            if request.ok and request.body["State"] != "running":
                self.world.counts[f"volume {action} {request.body['State']}"] += 1
                return request.body["State"] == "done"
        return False

    async def _move(self) -> None:
        await self._request("move", {"Node": self.world.rng.choice(list(self.world.machines))})

    async def _update(self) -> None:
        if (answer := await self.world.call("GET", "/services/store")).ok:
            spec, version = answer.body["Spec"], answer.body["Version"]["Index"]
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = (
                f"writes:{self.world.rng.randint(1, 2)}"
            )
            await self.world.call("POST", f"/services/store/update?version={version}", spec)

    async def _back_up(self) -> None:
        world, place = self.world, {"Repository": "/mnt/backups", "Secret": "backup"}
        synced = set(world.volumes.written[self.NAME])
        if not await self._request("backup", place) or self._may_lack_writes():
            return
        saved = [w for tags, w in world.volumes.backups.values() if f"volume:{self.NAME}" in tags]
        missing = synced - set(saved[-1][f"{self.NAME}/_data"])
        world.checks.require(not missing, 5, f"the backup lacks the writes {sorted(missing)}")
        if world.rng.random() < 0.5:
            self.may_lose_writes = True
            if await self._request("restore", place) and not world.counts["volume failover"]:
                missing = synced - self._primary_writes()
                world.checks.require(not missing, 5, f"the restore lacks {sorted(missing)}")

    def _may_lack_writes(self) -> bool:
        return self.may_lose_writes or bool(self.world.counts["volume failover"])

    def _primary_writes(self) -> set[int]:
        managers = (m.manager for m in self.world.machines.values() if m.manager)
        group = max((m.replica.view for m in managers), key=lambda v: v.index).volumes.get(
            self.NAME
        )
        primaries = (m for m in self.world.machines.values() if m.last_node_id == group.primary)
        return {n for machine in primaries for n in read_writes(machine.engine.folder(self.NAME))}

    def check(self) -> None:
        written, checks = set(self.world.volumes.written[self.NAME]), self.world.checks
        engines = [machine.engine for machine in self.world.machines.values()]
        folders = [engine.folder(name) for engine in engines for name in engine.volumes]
        gone = written.difference(*map(read_writes, folders))
        checks.require(not gone, 3, f"no volume has the writes {sorted(gone)}")
        if written and not self._may_lack_writes():
            missing = written - self._primary_writes()
            checks.require(not missing, 4, f"the volume lacks the writes {sorted(missing)}")
