"""Simulated users and pipelines that call the API of any manager concurrently."""

import base64
import json
from collections import defaultdict
from itertools import count

import trio

from tests.fakes.routes import route_labels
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
    """Whether an error guarantees that nothing was changed."""
    has_no_leader = "has no leader" in error and "may have been made" not in error
    return has_no_leader or "out of sequence" in error


async def change_service(world, service: dict, action: str, max_replicas: int, *edits) -> None:
    """Apply an action to a service. Each of ``edits`` changes the spec that has a new image."""
    rng, spec = world.rng, service["Spec"]
    path = f"/services/{service['ID']}/update?version={service['Version']['Index']}"
    world.note(None, action, service=spec["Name"])
    if action == "remove":
        await world.call("DELETE", f"/services/{service['ID']}")
        return
    if action == "scale" and "Replicated" in spec["Mode"]:
        spec["Mode"]["Replicated"]["Replicas"] = rng.randint(0, max_replicas)
    elif action == "roll back":
        path += "&rollback=previous"
    else:
        image = "crashes:1" if action == "break" else f"serves:{rng.randint(1, 3)}"
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = image
        for edit in edits:
            edit(spec)
    await world.call("POST", path, spec)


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
    """A simulated user who deploys, scales, breaks, rolls back and removes services."""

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
        self._choose_route(spec)
        self._choose_policy(spec)
        return spec | {"Mode": {"Global": {}}} if rng.random() < 0.2 else spec

    async def _change(self, service: dict) -> None:
        action = self.world.rng.choice(("scale", "update", "break", "roll back", "remove"))
        await change_service(
            self.world, service, action, 4, self._choose_route, self._choose_policy
        )

    def _choose_route(self, spec: dict) -> None:
        """In runs with routes, let the services compete for a few names."""
        # A release behind a route waits for the reports of proxies, and these runs have none.
        if self.world.publisher and "swarmlet.update.steps" not in (spec.get("Labels") or {}):
            host = self.world.rng.choice(("a.test", "b.test", "c.test"))
            spec["Labels"] = (spec.get("Labels") or {}) | route_labels(host)

    def _choose_policy(self, spec: dict) -> None:
        """In runs with policies, give each version of a service another one."""
        if self.world.has_policies:
            rules = self.world.rng.choice(("none", "web:80", "api,internet"))
            spec["Labels"] = (spec.get("Labels") or {}) | {"swarmlet.policy.to": rules}

    async def _run_job(self) -> None:
        name = f"job{next(self._jobs)}"
        spec = service_spec(name, "completes:1") | {"Mode": {"ReplicatedJob": {}}}
        await self.world.call("POST", "/services/create", spec)
        await self.world.pause(4.0)
        await self.note_if_complete(name)

    async def note_if_complete(self, name: str) -> None:
        """Once a user has seen a job as complete, its task must not run again."""
        answer = await self.world.call("GET", f"/tasks?filters={_filter(service=name)}")
        if answer.ok and any(task["Status"]["State"] == "complete" for task in answer.body):
            self.world.checks.finished_jobs.add(name)
            self.world.counts["job completed"] += 1


def _filter(**filters: str) -> str:
    return json.dumps({key: [value] for key, value in filters.items()}, separators=(",", ":"))
