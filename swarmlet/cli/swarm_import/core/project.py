"""A Docker Compose project as the labels of its containers show it."""

import posixpath
from collections.abc import Iterable, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Final, NamedTuple

from swarmlet.cli.swarm_import.core.facts import ContainerBefore
from swarmlet.model import compose_projects
from swarmlet.model.compose_projects import IMPORTED_SUFFIX, PROJECT_LABEL
from swarmlet.model.json_types import Json
from swarmlet.stack.compose.renaming import fit_service_name

#: In place of a node's ID, for the machine on which the project runs.
SOURCE: Final = "source"

_LABEL: Final = "com.docker.compose."


class ProjectContainer(NamedTuple):
    """An inspected container, and how it was before an import changed it."""

    details: Json
    before: ContainerBefore

    @classmethod
    def parse(cls, details: Json, recorded: dict[str, ContainerBefore]) -> "ProjectContainer":
        state = details["State"]
        is_unhealthy = (state.get("Health") or {}).get("Status") == "unhealthy"
        present = ContainerBefore(
            restart_policy=details["HostConfig"].get("RestartPolicy") or {},
            runs=state["Running"],
            is_ailing=state["Running"] and (is_unhealthy or bool(state.get("Restarting"))),
        )
        container = cls(details, present)
        return container._replace(before=recorded.get(container.name, present))

    @property
    def id(self) -> str:
        return str(self.details["Id"])

    @property
    def name(self) -> str:
        """The container's name from Compose, without the suffix that an import adds."""
        return str(self.details["Name"]).lstrip("/").removesuffix(IMPORTED_SUFFIX)

    @property
    def is_renamed(self) -> bool:
        return bool(self.details["Name"].endswith(IMPORTED_SUFFIX))

    @property
    def runs_now(self) -> bool:
        return bool(self.details["State"]["Running"])

    @property
    def config(self) -> Json:
        return self.details["Config"]

    @property
    def service(self) -> str:
        """The name that this container's service has in the stack."""
        return fit_service_name(self.label("project"), self.label("service"))

    @property
    def number(self) -> int:
        return int(self.label("container-number") or 1)

    @property
    def is_one_off(self) -> bool:
        return compose_projects.is_one_off(self.config)

    @property
    def mounts(self) -> dict[str, Json]:
        """The container's volumes and bind mounts, by their paths in the container."""
        return {
            posixpath.normpath(mount["Destination"]): mount
            for mount in self.details.get("Mounts") or ()
            if mount["Type"] in {"volume", "bind"}
        }

    @property
    def needs(self) -> dict[str, str]:
        """The container's ``depends_on``, as a condition for each service's name."""
        entries = (entry.split(":") for entry in self.label("depends_on").split(",") if entry)
        stack = self.label("project")
        return {fit_service_name(stack, name): rest[0] if rest else "" for name, *rest in entries}

    def label(self, name: str) -> str:
        return str(self.config["Labels"].get(_LABEL + name, ""))


def source_of(mount: Json) -> str:
    """The volume or the path of a container's mount."""
    return str(mount.get("Name") or posixpath.normpath(mount["Source"]))


class ProjectOrigin(NamedTuple):
    """The files with which a project was started. The paths are absolute."""

    folder: str
    files: tuple[str, ...]
    env_files: tuple[str, ...]


def origin_of(containers: Iterable[ProjectContainer]) -> ProjectOrigin:
    """The files of a project, from the container whose labels name the most Compose files.

    An ``up`` of a single service may have had fewer.
    """

    def rank(container: ProjectContainer) -> tuple[int, str]:
        return container.label("project.config_files").count(","), container.details["Created"]

    latest = max(containers, key=rank)
    folder = latest.label("project.working_dir")

    def paths(label: str) -> tuple[str, ...]:
        names = filter(None, latest.label(label).split(","))
        return tuple(posixpath.normpath(posixpath.join(folder, name)) for name in names)

    return ProjectOrigin(folder, paths("project.config_files"), paths("project.environment_file"))


def start_order(containers: Sequence[ProjectContainer]) -> list[list[ProjectContainer]]:
    """Groups of containers, each after those that it depends on."""
    sorter = TopologicalSorter({container.service: container.needs for container in containers})
    try:
        sorter.prepare()
    except CycleError:  # the containers come from different versions of the files
        return [list(containers)]
    groups = []
    while services := sorter.get_ready():
        groups.append([container for container in containers if container.service in services])
        sorter.done(*services)
    return list(filter(None, groups))


def project_filter(name: str) -> list[str]:
    """The engine's filter by labels for the objects of a project."""
    return [f"{PROJECT_LABEL}={name}"]
