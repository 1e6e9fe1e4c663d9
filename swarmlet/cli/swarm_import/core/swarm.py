"""A Docker Swarm as its API shows it, and the specs that stop and restart its services."""

import copy
import json
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

import msgspec

from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.api.docker.tasks import TaskObject
from swarmlet.model.json_types import Json, JsonObject
from swarmlet.model.naming import STACK_LABEL

#: Label of the temporary objects of an import.
HELPER_LABEL: Final = "org.swarmlet-import.temporary"

#: Label of a Swarm's service that an import has stopped: its own settings, and where it ran.
STOPPED_LABEL: Final = "org.swarmlet-import.stopped"

#: Scaling to 0 would remove the containers, with their anonymous volumes and the task history.
_NOWHERE: Final = "node.id==stopped-by-swarmlet-import"
_AT_ONCE: Final = {"Parallelism": 0, "FailureAction": "continue", "Order": "stop-first"}


class ImportTask(TaskObject[JsonObject], frozen=True, kw_only=True):
    """A task of the Docker Swarm or of this cluster.

    Its spec stays JSON, because a Swarm accepts more than swarmlet does.
    """

    spec: JsonObject = msgspec.field(default_factory=dict)


def is_usable(node: ApiNode) -> bool:
    return node.status.state == "ready" and node.spec.availability == "active"


def container_of(spec: Json) -> Json:
    """The container spec of a service spec; empty for a plugin service."""
    return spec["TaskTemplate"].get("ContainerSpec") or {}


def constraints_of(spec: Json) -> list[str]:
    return list((spec["TaskTemplate"].get("Placement") or {}).get("Constraints") or ())


def with_constraints(spec: Json, constraints: list[str]) -> Json:
    changed = copy.deepcopy(spec)
    template = changed["TaskTemplate"]
    template["Placement"] = (template.get("Placement") or {}) | {"Constraints": constraints}
    if not constraints:
        del template["Placement"]["Constraints"]
    return changed


def only_on(spec: Json, node_ids: Collection[str], all_ids: Collection[str]) -> Json:
    """A copy of a service spec whose constraints exclude all other nodes."""
    others = [f"node.id!={ident}" for ident in sorted(all_ids) if ident not in node_ids]
    return with_constraints(spec, constraints_of(spec) + others)


class SwarmService(NamedTuple):
    """A Swarm service with its original ``spec``, even if an import changed that to stop it.

    ``places`` has the slot and node of each task that runs, or ran until the stop.
    ``history`` has each node on which a listed task had a container.
    """

    id: str
    spec: Json
    places: tuple[tuple[int, str], ...] = ()
    history: frozenset[str] = frozenset()
    is_stopped: bool = False
    ports: tuple[Json, ...] = ()

    @classmethod
    def parse(cls, service: Json, tasks: list[ImportTask]) -> "SwarmService":
        spec = copy.deepcopy(service["Spec"])
        places = [
            (task.slot, task.node_id)
            for task in tasks
            if task.desired_state == "running" and task.status.state in {"starting", "running"}
        ]
        if saved := (spec.get("Labels") or {}).pop(STOPPED_LABEL, ""):
            constraints, update, spec["Mode"], stack, places = json.loads(saved)
            spec["Labels"] |= {STACK_LABEL: stack} if stack else {}
            spec = with_constraints(spec, constraints)
            spec.pop("UpdateConfig", None)
            spec |= {"UpdateConfig": update} if update else {}
        history = frozenset(
            task.node_id for task in tasks if task.status.container_status.container_id
        )
        ports = tuple(service.get("Endpoint", {}).get("Ports") or ())
        ordered = tuple(sorted((slot, node_id) for slot, node_id in places))
        return cls(service["ID"], spec, ordered, history, bool(saved), ports)

    @property
    def name(self) -> str:
        return str(self.spec["Name"])

    @property
    def image(self) -> str:
        """The service's image; "" for a plugin service."""
        return str(container_of(self.spec).get("Image", ""))

    @property
    def mounts(self) -> list[Json]:
        return list(container_of(self.spec).get("Mounts") or ())

    @property
    def is_job(self) -> bool:
        """Whether the service is a job, which any update runs again."""
        return "ReplicatedJob" in self.spec["Mode"] or "GlobalJob" in self.spec["Mode"]

    @property
    def is_global(self) -> bool:
        return "Global" in self.spec["Mode"] or "GlobalJob" in self.spec["Mode"]

    @property
    def replicas(self) -> int:
        """The number of replicas; 0 for a global service or a job."""
        return int(self.spec["Mode"].get("Replicated", {}).get("Replicas", 0))

    @property
    def runs_once(self) -> bool:
        """Whether the service has no running task, and its policy restarts none that succeeded."""
        condition = (self.spec["TaskTemplate"].get("RestartPolicy") or {}).get("Condition")
        has_slots = self.replicas > 0 or self.is_global
        return has_slots and not self.places and condition in {"none", "on-failure"}

    def marked(self, spec: Json) -> Json:
        """Add to a changed spec the label from which :meth:`parse` restores the original spec.

        The spec lacks the stack's label. So ``docker stack deploy`` cannot replace it and start
        the service: it tries to create the service, and fails because the name is taken.
        """
        labels = dict(self.spec.get("Labels") or {})
        own = [constraints_of(self.spec), self.spec.get("UpdateConfig"), self.spec["Mode"]]
        labels[STOPPED_LABEL] = json.dumps([*own, labels.pop(STACK_LABEL, ""), self.places])
        return spec | {"Labels": labels, "UpdateConfig": _AT_ONCE}

    def stopped_spec(self) -> Json:
        """The spec with which all tasks stop at once, and no node accepts a new one."""
        return self.marked(with_constraints(self.spec, [_NOWHERE]))


class SwarmState(NamedTuple):
    """The objects of a Swarm. ``manager_id`` is the node whose API is connected."""

    cluster: Json
    manager_id: str
    nodes: Mapping[str, ApiNode]
    services: tuple[SwarmService, ...]
    tasks: tuple[ImportTask, ...] = ()
    networks: Mapping[str, Json] = {}
    secrets: tuple[Json, ...] = ()
    configs: tuple[Json, ...] = ()

    def name_of(self, node_id: str) -> str:
        """A node's host name; its ID if it was removed."""
        return self.nodes[node_id].name if node_id in self.nodes else node_id

    @property
    def plain_secrets(self) -> list[Json]:
        """The secrets that use neither a driver nor templating."""
        return [
            secret
            for secret in self.secrets
            if not (secret["Spec"].get("Driver") or secret["Spec"].get("Templating"))
        ]

    def likely_images(self, node_id: str) -> list[str]:
        """The images that a node may have, the most likely first."""
        own = [task for task in self.tasks if task.node_id == node_id]
        own.sort(key=lambda task: task.status.state != "running")
        started = (t for t in own if t.status.container_status.container_id)
        services = sorted(self.services, key=lambda s: (not s.mounts, bool(s.places)))
        names = [t.spec.get("ContainerSpec", {}).get("Image") for t in started]
        return list(filter(None, dict.fromkeys(names + [service.image for service in services])))
