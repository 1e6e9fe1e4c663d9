"""Reads a project's own files as ``swarmlet compose`` does, with the paths of its machine."""

import os
import posixpath
import stat
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.cli.errors import CliError
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.config import LoadedStack, StackInputs, load_stack, report_stack_errors
from swarmlet.cli.swarm_import.core import data
from swarmlet.cli.swarm_import.core.facts import ImportChoices, ImportFinding, differs
from swarmlet.cli.swarm_import.core.project import (
    SOURCE,
    ProjectContainer,
    ProjectOrigin,
    origin_of,
    source_of,
)
from swarmlet.cli.swarm_import.core.project_plan import DataMove, ProjectDefinition
from swarmlet.cli.swarm_import.project_paths import ProjectPaths
from swarmlet.cli.swarm_import.project_sides import ProjectSides
from swarmlet.client.api import quote_segment
from swarmlet.client.typed import decode
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL, familiar_image_name
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.system_paths import is_within
from swarmlet.stack.builds import name_unbuilt
from swarmlet.stack.compose.mount_items import mounts_of, path_of
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.compose.paths import LocalPath, mounted_paths, volume_key
from swarmlet.stack.compose.renaming import fit_service_name
from swarmlet.stack.compose.rewrite import require_well_formed
from swarmlet.stack.interpolation import PROJECT_NAME
from swarmlet.stack.project import Project, load_project, string_list

_NOT_IMPORTED: Final = "nothing was imported"


class ProjectFiles(NamedTuple):
    """A project's files as a stack. ``command`` has the options that ``compose`` needs for them."""

    loaded: LoadedStack
    definition: ProjectDefinition
    findings: Sequence[ImportFinding]
    command: Sequence[str]


class DefinitionReader:
    """Reads the files of a project's ``containers``; ``images`` has their images by ID."""

    def __init__(
        self,
        sides: ProjectSides,
        containers: Sequence[ProjectContainer],
        images: Mapping[str, Json],
        choices: ImportChoices,
        scratch: Path,
    ) -> None:
        self._sides = sides
        self._images = images
        self._containers = [container for container in containers if not container.is_one_off]
        # One that runs comes last, and so speaks for its service.
        ordered = sorted(self._containers, key=lambda container: container.before.runs)
        self._by_service = {container.service: container for container in ordered}
        times = (datetime.fromisoformat(each.details["Created"]) for each in self._containers)
        self._created = [time.timestamp() for time in times]
        self._is_own_copy = bool(choices.files)
        self._paths = ProjectPaths(sides.old[SOURCE], scratch, is_local=self._is_own_copy)
        self._origin = self._find_origin(choices)
        # The user's next deployment gets the variables of this shell too. Compose's own settings
        # there may be meant for another project.
        variables = {k: v for k, v in os.environ.items() if not k.startswith("COMPOSE_")}
        own = {"PWD": self._origin.folder, PROJECT_NAME: sides.name, "COMPOSE_PROFILES": ""}
        self._environ = variables | own

    def _find_origin(self, choices: ImportChoices) -> ProjectOrigin:
        env_files = tuple(map(_absolute, choices.env_files))
        if self._is_own_copy:
            files = tuple(map(_absolute, choices.files))
            return ProjectOrigin(posixpath.dirname(files[0]), files, env_files)
        origin = origin_of(self._containers)
        for file in (*origin.files, *origin.env_files) or ["the Compose file"]:
            if not origin.files or self._paths.top_of(file) is None:
                raise CliError(
                    f"{self._sides.machine} does not have {file} of the project {self._sides.name}",
                    why="it was moved, or the project was started from elsewhere",
                    advice="give a copy on this machine with -c FILE",
                )
        return origin

    def read(self) -> ProjectFiles:
        """Read the project's files as a stack. Raises InvalidSpec after printing their errors."""
        sides, origin = self._sides, self._origin
        with report_stack_errors(sides.app, after=_NOT_IMPORTED):
            profiles = self._profiles(self._load(()))
            project, _, _ = name_unbuilt(self._load(profiles), sides.name)
            require_well_formed(project)
        mounted = mounted_paths(project)
        local_mounts = self._match_mounts(project, mounted)
        sources = StackInputs(
            origin.files,
            origin.env_files,
            profiles,
            as_compose=True,
            builds_later=True,  # the images that were built come with the project
            existing=editable_services(sides.app, sides.name),
            folder=origin.folder,
            environ=self._environ,
            no_send=self._find_data(mounted),
            locate=self._paths.locate,
            image_volumes=self._image_volumes(),
            is_imported=True,
        )
        loaded = load_stack(sides.app, sources, sides.name, after=_NOT_IMPORTED, deploys=True)
        specs = {
            spec.name.removeprefix(f"{sides.name}_"): spec
            for spec in decode(loaded.stack.services, list[ServiceSpec])
        }
        images = {name: spec.task_template.container.image for name, spec in specs.items()}
        unnamed = {name for name in specs if familiar_image_name(images[name]) in loaded.unnamed}
        moves = list(self._path_moves(mounted, specs))
        definition = ProjectDefinition(specs, moves, local_mounts, frozenset(unnamed))
        return ProjectFiles(loaded, definition, list(self._edits()), self._options(profiles))

    def _load(self, profiles: Sequence[str]) -> Project:
        return load_project(
            self._origin.files,
            self._environ,
            name=self._sides.name,
            env_files=self._origin.env_files,
            profiles=profiles,
            folder=self._origin.folder,
            locate=self._paths.locate,
        )

    def _profiles(self, project: Project) -> list[str]:
        """Choose profiles that enable every service with a container; no label records them."""
        chosen: list[str] = []
        for name, service in node_at(project.as_written or project.root, "services").fields.items():
            own = string_list(service.fields.get("profiles"))
            has_container = fit_service_name(self._sides.name, name) in self._by_service
            if has_container and own and set(own).isdisjoint(chosen):
                chosen.append(own[0])
        return chosen

    def _image_volumes(self) -> dict[str, list[str]]:
        volumes = {}
        for name, container in self._by_service.items():
            if image := self._images.get(container.details["Image"]):
                volumes[name] = list((image.get("Config") or {}).get("Volumes") or ())
        return volumes

    def _match_mounts(
        self, project: Project, mounted: Mapping[str, LocalPath]
    ) -> dict[str, dict[str, str]]:
        """Find out from the containers' mounts where the project's relative paths really are.

        Returns what the containers should have at each target, if the files can tell that.
        """
        expected: dict[str, dict[str, str]] = {}
        for name, container in self._by_service.items():
            for mount in mounts_of(node_at(project.root, "services", container.label("service"))):
                path = path_of(mount, project.root)
                if path not in mounted:
                    continue
                # The home folder and the user's own copy are elsewhere on this machine.
                is_elsewhere = self._is_own_copy or mounted[path].name.startswith("~")
                is_known = mount.type == "bind" and not is_elsewhere
                expected.setdefault(name, {})[mount.target] = path if is_known else ""
                if actual := container.mounts.get(mount.target):
                    subpath = node_at(mount.node, "volume", "subpath").text
                    if source := self._path_behind(actual, subpath):
                        self._paths.sources.setdefault(path, source)
        return expected

    def _path_behind(self, mount: Json, subpath: str) -> str:
        """The folder that a container's mount has, also through a volume that binds one."""
        if mount["Type"] == "bind":
            return source_of(mount)
        volume = self._sides.engine.get(f"/volumes/{quote_segment(mount['Name'])}")
        folder = data.bound_path(volume.get("Options")) or volume["Mountpoint"]
        return posixpath.normpath(posixpath.join(folder, subpath))

    def _find_data(self, mounted: Mapping[str, LocalPath]) -> list[str]:
        """The mounted paths that are data, without those that are a part of another."""
        paths = self._paths
        folder = self._sides.old[SOURCE].call("status", path=origin_of(self._containers).folder)
        owner = folder["owner"][0] if folder else 0
        for path in sorted(mounted, reverse=True):  # an outer path is judged without its data
            is_written = mounted[path].is_written
            if paths.is_data(path, is_written=is_written, owner=owner, created=min(self._created)):
                paths.data.add(path)
        return sorted(
            path
            for path in paths.data
            if not any(is_within(path, outer) for outer in paths.data - {path})
        )

    def _path_moves(
        self, mounted: Mapping[str, LocalPath], specs: Mapping[str, ServiceSpec]
    ) -> Iterator[DataMove]:
        stack = self._sides.name
        in_use = {m.source for spec in specs.values() for m in spec.task_template.container.mounts}
        for path, local in sorted(mounted.items()):
            volume = f"{stack}_{volume_key(stack, local.name)}"
            source = self._paths.source_of(path)
            if volume in in_use and source and (top := self._paths.top_of(path)):
                file = "" if stat.S_ISDIR(top["mode"]) else posixpath.basename(path)
                yield DataMove(source, volume, local.is_written, file, {STACK_LABEL: stack})

    def _edits(self) -> Iterator[ImportFinding]:
        for file in () if self._is_own_copy else self._origin.files:
            if self._paths.top_of(file)["mtime"] / 1e9 > max(self._created):
                yield differs(
                    file,
                    "it has changed since the last container was created; only images, commands, "
                    "variables, labels, ports and mounts were compared",
                )

    def _options(self, profiles: Sequence[str]) -> list[str]:
        origin = self._origin
        words = ["-p", self._sides.name]
        for option, paths in (("-f", origin.files), ("--env-file", origin.env_files)):
            for path in paths:
                words += [option, posixpath.relpath(path, origin.folder)]
        for profile in profiles:
            words += ["--profile", profile]
        return words


def _absolute(path: str) -> str:
    return posixpath.normpath(Path(path).absolute())
