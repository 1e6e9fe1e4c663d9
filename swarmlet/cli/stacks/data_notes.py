"""Leaves in a project's folder the marks and notes which say that its data is in the cluster."""

import os
import re
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.stacks import data_marks
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.data_marks import DataMarks, Mark
from swarmlet.stack.compose.data_paths import DataPath, data_paths
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.compose.local_mounts import plan_paths
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.project import Project

#: PostgreSQL initializes no folder with a hidden entry, so a note would stop a local Compose.
_MUST_STAY_EMPTY: Final = re.compile("postgres|pgdata|pgsql")


def leave_notes(app: App, project: Project, facts: ComposeFacts) -> None:
    """Write a mark for each mounted path with a volume, and a note into each data folder."""
    marks = DataMarks(app, project.folder)
    for data in data_paths(plan_paths(project.root, facts), facts):
        if data.is_prepared:
            _forget_former_volumes(app, marks, data)
        is_copy = not data.is_sent and marks.is_untouched_copy(data.path, data.volume)
        has_own_files = data.local.found.has_files and not is_copy
        if data.local.is_written and not (data.is_sent or has_own_files):
            _leave_note(project, data)
        new = marks.new(data.path, stack=facts.stack, name=data.name, volume=data.volume)
        mark = replace(new, has_own_files=has_own_files)
        if has_own_files and not (data.is_sent or data.is_confirmed):
            # Else as-docker would overlook a backup that its script has unpacked before an up.
            mark = marks.find(data.path, data.volume) or mark
        marks.write(mark)


def _forget_former_volumes(app: App, marks: DataMarks, data: DataPath) -> None:
    """Remove the marks of volumes from which a folder's data was taken along to a new name.

    A script's ``tar`` would otherwise get their outdated data.
    """
    real = os.path.realpath(data.path)

    def is_former(mark: Mark) -> bool:
        is_other = mark.path == real and mark.volume != data.volume
        return is_other and not editable_services(app, mark.stack)

    for mark in filter(is_former, marks.around(data.path)):
        data_marks.forget(mark)


def _leave_note(project: Project, data: DataPath) -> None:
    """Put the note into a data folder.

    A missing folder is not created for it, since its absence makes ``tar`` fail even for root.
    """
    path = Path(data.path)
    if not data.local.found.has_files and _MUST_STAY_EMPTY.search(" ".join(data.uses)):
        path = path.parent
    folder = data_marks.nearest_folder(path)
    is_own = folder == Path(data.path) or folder.is_relative_to(project.folder)
    if is_own and not Path(project.folder).is_relative_to(folder):
        data_marks.leave_note(folder, is_readable=_is_copied_as_source(project, folder))


def _is_copied_as_source(project: Project, folder: Path) -> bool:
    """Whether a build or a CI job may copy this folder, and fail on an unreadable file."""
    if os.environ.get("CI"):
        return True
    services = node_at(project.as_written or project.root, "services").fields.values()
    has_build = any("build" in service.fields for service in services)
    return has_build or any(os.path.lexists(each / "Dockerfile") for each in folder.parents)
