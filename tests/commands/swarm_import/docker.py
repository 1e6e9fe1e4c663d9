"""Stands in for the client of Docker's API: on a Swarm's manager, or beside a Compose project."""

import copy
import json

import trio
from swarmlet.cli.swarm_import.core.nodes import meets
from swarmlet.cli.swarm_import.core.swarm import constraints_of, is_usable
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.nodes import ApiNode

from tests.fakes.import_sources import node
from tests.sim.cluster.users import service_spec


class Engine:
    """An engine that only keeps the states of its containers."""

    path = "old"
    timeout = 30

    def __init__(self, *containers: dict) -> None:
        self.info = {"Name": "old", "ID": "e1", "Swarm": {"LocalNodeState": "inactive"}}
        self.containers = {container["Id"]: container for container in containers}
        #: Each start and stop, as in ``"stop db1"``.
        self.steps: list[str] = []
        self.before_step = lambda _: None

    def node_id(self) -> str:
        return ""

    def close(self) -> None:
        pass

    def get(self, path: str, query=None):
        filters = json.loads((query or {}).get("filters", "{}"))
        return copy.deepcopy(self._read(path.split("/")[1:], filters))

    find = get

    def _read(self, path: list[str], _filters: dict):
        match path:
            case ["info"]:
                return self.info
            case ["containers", "json"]:
                return [c["Config"] | {"Id": ident} for ident, c in self.containers.items()]
            case ["containers", ident, "json"]:
                return self.containers[ident]
            case ["networks" | "secrets"]:
                return []
        return None

    def post(self, path: str, body=None, query=None, headers=None) -> None:
        _, _, ident, verb = path.split("/")
        self.before_step(f"{verb} {ident}")
        container = self.containers[ident]
        if verb == "update":
            container["HostConfig"] = body
        elif verb == "rename":
            container["Name"] = f"/{query['name']}"
        else:
            status = "running" if verb == "start" else "exited"
            container["State"] |= {"Running": verb == "start", "Status": status}
            self.steps.append(f"{verb} {ident}")

    def delete(self, path: str, _query=None) -> None:
        self.containers.pop(path.removeprefix("/containers/"), None)

    def states(self) -> list[tuple[str, bool, str]]:
        return [
            (c["Name"], c["State"]["Running"], c["HostConfig"]["RestartPolicy"]["Name"])
            for c in self.containers.values()
        ]


class Swarm(Engine):
    """A Swarm of the nodes a and b, which schedules at once. A service's ID is its name."""

    def __init__(self) -> None:
        super().__init__()
        self.info["Swarm"] = {"LocalNodeState": "active", "ControlAvailable": True, "NodeID": "a"}
        self.nodes = {name: node(name) | {"Version": {"Index": 1}} for name in "ab"}
        self.services: dict[str, dict] = {}
        self.configs: list[dict] = []
        #: The running tasks, by service and slot.
        self.tasks: dict[tuple[str, int], dict] = {}
        #: For each task that was scheduled: the names of the nodes that could have taken it.
        self.candidates: list[str] = []
        #: Until this time, tasks crash so fast that each list has new ones.
        self.crashes_until = 0.0

    def add(self, name: str, image: str = "serves:1", *, on: str = "a", **more) -> dict:
        """Run a service with a task on each of the nodes ``on``. Returns its spec."""
        spec = service_spec(name, image, len(on), **{"Labels": {}} | more)
        spec["TaskTemplate"].setdefault("Placement", {})
        self.services[name] = {"ID": name, "Version": {"Index": 1}, "Spec": spec}
        for slot, node_id in enumerate(on, 1):
            self._run(name, slot, node_id)
        return spec

    def running(self) -> list[str]:
        return sorted(name for name, _ in self.tasks)

    def _read(self, path: list[str], filters: dict):
        match path:
            case ["swarm"]:
                return {"ID": "s", "Spec": {}}
            case ["configs"]:
                return self.configs
            case ["tasks"]:
                return self._list_tasks(filters.get("service", self.services))
            case ["nodes" | "services" as kind]:
                return [] if "label" in filters else list(getattr(self, kind).values())
            case ["nodes" | "services" as kind, ident]:
                return getattr(self, kind)[ident]
        return super()._read(path, filters)

    def _list_tasks(self, services) -> list[dict]:
        started = min(trio.current_time(), self.crashes_until)
        return [
            task | {"ID": f"{name}.{slot}.{started}"}
            for (name, slot), task in self.tasks.items()
            if name in services
        ]

    def post(self, path: str, body=None, _query=None, headers=None) -> None:
        _, kind, ident, verb = path.split("/")
        self.before_step(f"{verb} {ident}")
        getattr(self, kind)[ident]["Spec"] = copy.deepcopy(body)
        if kind == "services":
            self._schedule(ident, body)

    def _schedule(self, name: str, spec: dict) -> None:
        nodes = decode(self.nodes, dict[str, ApiNode])
        allowed = [ident for ident, n in nodes.items() if meets(n, constraints_of(spec))]
        slots = range(1, spec["Mode"]["Replicated"]["Replicas"] + 1)
        for (service, slot), task in list(self.tasks.items()):
            if service == name and not (slot in slots and task["NodeID"] in allowed):
                del self.tasks[name, slot]
        candidates = "".join(ident for ident in allowed if is_usable(nodes[ident]))
        for slot in slots:
            if candidates and (name, slot) not in self.tasks:
                self.candidates.append(candidates)
                self._run(name, slot, candidates[0])

    def _run(self, name: str, slot: int, node_id: str) -> None:
        self.tasks[name, slot] = {
            "ServiceID": name,
            "Slot": slot,
            "NodeID": node_id,
            "DesiredState": "running",
            "Status": {"State": "running"},
        }
