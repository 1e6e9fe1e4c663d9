"""The replicas of stacks as Compose's containers: their names, labels and lines in a list."""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.api.core.filters import Filters, matches_engine_labels
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model.compose_names import CONTAINER_NAME_LABEL, container_name
from swarmlet.model.compose_projects import ONE_OFF_LABEL, PROJECT_LABEL
from swarmlet.model.json_types import Json
from swarmlet.model.objects import AttachedContainer, OneOff, Service, Task, TaskState
from swarmlet.model.publish_addresses import ANY_IPV4
from swarmlet.model.specs import stack_of
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.store import StoreView

#: How often each kind of operator may be in the patterns of one request.
_MOST_OPERATORS: Final = 2


class NamedReplica(NamedTuple):
    """A slot of a service, shown as one lasting Compose container.

    ``task`` is the task that has the slot's latest container.
    """

    service: Service
    number: int
    task: Task | None

    @property
    def project(self) -> str:
        return stack_of(self.service.spec)

    @property
    def service_name(self) -> str:
        return self.service.spec.name.removeprefix(f"{self.project}_")

    @property
    def name(self) -> str:
        return container_name(self.service.spec, self.number)

    @property
    def labels(self) -> dict[str, str]:
        return {
            PROJECT_LABEL: self.project,
            ONE_OFF_LABEL: "False",
            "com.docker.compose.service": self.service_name,
            "com.docker.compose.container-number": str(self.number),
        }

    def is_called(self, name: str) -> bool:
        undotted = name.replace(".", "-")  # as in the name of the service
        if name in {self.name, f"{self.service.spec.name}.{self.number}"}:  # or as in compose ps
            return True
        return undotted in {self._joined_by("-"), self._joined_by("_")}

    def _joined_by(self, separator: str) -> str:
        return separator.join((self.project, self.service_name, str(self.number)))


def has_process(task: Task) -> bool:
    return TaskState.STARTING <= task.status.state <= TaskState.RUNNING and not task.status.halted


def replicas_of(view: StoreView, service: Service) -> list[NamedReplica]:
    """The replicas of a stack's service, one for each slot that has had a container.

    A service without any container still has one replica, by whose name it can be started.
    """
    if not stack_of(service.spec):
        return []
    tasks = [task for task in view.tasks_of_service(service.id) if task.container_id]
    # An update prepares the next container while the present one still serves.
    tasks.sort(key=lambda task: (has_process(task), task.serves, task.created_at))
    latest = {task.slot_key: task for task in tasks}
    replicas = [
        NamedReplica(service, n, latest[key]) for n, key in enumerate(sorted(latest), start=1)
    ]
    if not (service.spec.is_global or service.spec.is_job):
        # Else a replica would get its neighbour's name while that one has no container.
        replicas = [NamedReplica(service, task.slot, task) for _, task in sorted(latest.items())]
    return replicas or [NamedReplica(service, 1, None)]


def find_by_name(view: StoreView, name: str) -> NamedReplica | None:
    """The replica with this container name, if any.

    Raises FailedPrecondition if several have the name, since a restore must not go to a guess.
    """
    found = [
        replica
        for service in view.services()
        if name.startswith(stack_of(service.spec)) or CONTAINER_NAME_LABEL in service.spec.labels
        for replica in replicas_of(view, service)
        if replica.is_called(name)
    ]
    if len(found) > 1:
        services = " and ".join(sorted(replica.service.spec.name for replica in found))
        raise FailedPrecondition(
            f"the services {services} have the container name {name}; "
            "use the ID from docker compose ps -q SERVICE"
        )
    return found[0] if found else None


def find_by_task(view: StoreView, task: Task) -> NamedReplica | None:
    """The replica that a task belongs to, if any.

    An ended task stands for its successor, since a script keeps a container's ID across a restart.
    """
    service = view.service(task.service_id)
    for replica in replicas_of(view, service) if service else ():
        if replica.task and replica.task.slot_key == task.slot_key:
            return replica._replace(task=task) if has_process(task) else replica
    return None


# --- lists ----------------------------------------------------------------------------------------


def list_entries(view: StoreView, criteria: Filters, now: Instant) -> Iterator[Json]:
    """Yield the matching entries of ``GET /containers/json``, and None to allow a pause."""
    if unknown := sorted(criteria.keys() - {"label", "name", *_FILTERED_VALUES}):
        raise InvalidInput(f"swarmlet as-docker has no filter {unknown[0]}; use name or label")
    has_name = name_filter(criteria)
    for service in list(view.services()):
        for replica in replicas_of(view, service):
            if replica.task and (has_name(replica.name) or has_name(f"/{replica.name}")):
                entry = _entry(view, replica, replica.task, now)
                if matches_entry(entry, criteria):
                    yield entry
            yield None


def name_filter(criteria: Filters) -> Callable[[str], bool]:
    """Build the test for the ``name`` filter of a list of containers.

    Raises InvalidInput for patterns whose search could hold up the daemon.
    """
    pattern = "|".join(criteria.get("name", ()))
    counts = (sum(map(pattern.count, kind)) for kind in ("*+", "?", "("))
    is_long = len(pattern) > 300 or pattern.count("|") > 16
    if is_long or max(counts) > _MOST_OPERATORS or re.search(r"\)[*+]|\(\?|\{", pattern):
        raise InvalidInput("this filter of names is too complex; pass the list through grep")
    try:
        compiled = re.compile(pattern)
    except re.error as exc:
        raise InvalidInput(f"invalid filter of names: {exc}") from exc
    return lambda name: compiled.search(name[:128]) is not None


#: The values of each filter that select an entry.
_FILTERED_VALUES: Final[dict[str, Callable[[Json], list[str]]]] = {
    "id": lambda entry: [entry["Id"][:length] for length in range(1, 65)],
    "status": lambda entry: [entry["State"]],
    "health": lambda entry: [entry["Health"]["Status"]],
    "exited": lambda entry: [str(entry["ExitCode"])] if entry["State"] == "exited" else [],
    "ancestor": lambda entry: [entry["Image"], entry["Image"].removesuffix(":latest")],
    "network": lambda entry: [*entry["NetworkSettings"]["Networks"]],
    "volume": lambda entry: [m[key] for m in entry["Mounts"] for key in ("Name", "Destination")],
}


def matches_entry(entry: Json, criteria: Filters) -> bool:
    for key, values_of in _FILTERED_VALUES.items():
        if criteria.get(key) and set(criteria[key]).isdisjoint(values_of(entry)):
            return False
    return matches_engine_labels(criteria, entry["Labels"])


def _entry(view: StoreView, replica: NamedReplica, task: Task, now: Instant) -> Json:
    container = task.spec.container
    networks = filter(None, (view.network(each.network_id) for each in task.attachments))
    exit_code = (task.status.container.exit_code or 0) if task.status.container else 0
    health = health_of(task)
    if has_process(task):
        state = "running"
        remark = {"none": "", "starting": " (health: starting)"}.get(health, f" ({health})")
        status = f"Up {_age(now - (task.running_at or task.status.at))}{remark}"
    elif task.status.state < TaskState.STARTING:
        state = "created"
        status = "Created"
    else:
        state = "exited"
        status = f"Exited ({exit_code}) {_age(now - task.status.at)} ago"
    return {
        "Id": task.container_id,
        "Names": [f"/{replica.name}"],
        "Image": container.image.partition("@")[0],
        "Command": " ".join((*container.command, *container.args)),
        "Created": task.created_at // SECOND,
        "Labels": {**container.labels, **replica.labels},
        "State": state,
        "Status": status,
        "ExitCode": exit_code,
        "Health": {"Status": health},
        "Ports": [
            {"PrivatePort": port.target_port, "PublicPort": port.published_port}
            | {"Type": port.protocol, "IP": ANY_IPV4}
            for port in replica.service.ports
        ],
        "Mounts": [
            {"Type": mount.type, "Name": mount.source, "Destination": mount.target}
            for mount in container.mounts
        ],
        "NetworkSettings": {"Networks": {n.spec.name: {"NetworkID": n.id} for n in networks}},
    }


def one_off_labels(view: StoreView, one_off: OneOff) -> dict[str, str]:
    service = view.service(one_off.service_id)
    if service is None:
        return {}
    labels = NamedReplica(service, 1, None).labels
    del labels["com.docker.compose.container-number"]
    return labels | {ONE_OFF_LABEL: "True"}


def may_match(criteria: Filters, name: str, labels: Mapping[str, str]) -> bool:
    """Whether the filters for names and labels admit a container."""
    has_name = name_filter(criteria)
    return (has_name(name) or has_name(f"/{name}")) and matches_engine_labels(criteria, labels)


def one_off_entry(container: AttachedContainer, details: Json, now: Instant) -> Json:
    """A detached one-off's entry in a list, from its inspection. It lacks names and labels."""
    state = details["State"]
    # The record is written last when its container starts or ends.
    age = _age(now - container.updated_at)
    return {
        "Id": details["Id"],
        "Image": details["Config"]["Image"].partition("@")[0],
        "Command": " ".join((details["Path"], *(details["Args"] or ()))),
        "Created": container.created_at // SECOND,
        "State": state["Status"],
        "Status": f"Up {age}" if state["Running"] else f"Exited ({state['ExitCode']}) {age} ago",
        "ExitCode": state["ExitCode"],
        "Health": {"Status": "none"},
        "Ports": [],
        "Mounts": [{"Name": ""} | mount for mount in details["Mounts"] or ()],
        "NetworkSettings": {"Networks": details["NetworkSettings"].get("Networks") or {}},
    }


def health_of(task: Task) -> str:
    if not has_process(task):
        return "none"
    if task.status.state is TaskState.STARTING:
        return "starting"
    if task.status.failed_check:
        return "unhealthy"
    check = task.spec.container.healthcheck
    return "healthy" if check is not None and check.test[:1] != ("NONE",) else "none"


def _age(nanoseconds: int) -> str:
    seconds = max(0, nanoseconds // SECOND)
    for unit, length in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds} seconds"
