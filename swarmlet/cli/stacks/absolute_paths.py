"""Finds the absolute paths in a Compose file that refer to this machine, not to nodes.

Scripts and ``compose config`` write such paths.
"""

import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from swarmlet.cli.app import App
from swarmlet.cli.stacks import packing
from swarmlet.cli.stacks.data_marks import DataMarks
from swarmlet.cli.stand_in import is_standing_in
from swarmlet.client.api import RemoteError
from swarmlet.client.typed import ask
from swarmlet.model.api.stacks import CHECK_PATHS, HostPaths
from swarmlet.model.system_paths import is_system_path, is_within
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.compose.host_folders import is_node_folder
from swarmlet.stack.compose.paths import Found, Keeping, PathRecord, absolute_mounts, relative_name
from swarmlet.stack.project import Project


def local_names(
    app: App, project: Project, facts: ComposeFacts, remembered: Mapping[str, PathRecord]
) -> dict[str, str]:
    """A name such as ``./data`` for each absolute path that is no folder of the nodes."""
    marks = DataMarks(app, project.folder)
    known = {name: each for name, each in remembered.items() if each.keeping is not Keeping.NODE}
    names = {}
    new = {}
    for path, mount in absolute_mounts(project).items():
        if is_node_folder(path, facts):
            continue
        spellings = (
            *(name for name, record in known.items() if record.source == path),
            relative_name(path, project.folder),
            *_marked_names(marks, path, facts.stack),
        )
        if name := next((name for name in spellings if name in known), ""):
            names[path] = name
        elif _belongs_to_project(path, project.folder, is_computed=mount.is_computed):
            new[path] = mount
    if not new:
        return names
    missing = missing_on_nodes(app, {*new, project.folder})
    is_on_node = isinstance(app.path, Path) and project.folder not in missing
    if is_on_node and not is_standing_in():
        return names  # its user may mean that very folder, such as a large disk or one for dumps
    for path, mount in new.items():
        # A node that has the path may have data in it, unless it is this very machine.
        is_blank = packing.look_at(path) in (Found.EMPTY, Found.PLACEHOLDERS)
        is_made_here = is_on_node and is_blank and mount.is_computed
        if path in missing or (is_made_here and mount.is_written):
            names[path] = relative_name(path, project.folder)
    return names


def missing_on_nodes(app: App, paths: Collection[str]) -> list[str]:
    """The paths that no node has, according to all nodes; none if that cannot be asked."""
    if not paths:
        return []
    try:
        return ask(app.client, CHECK_PATHS, HostPaths(sorted(paths))).missing
    except RemoteError:
        return []  # an older manager cannot tell, and a deployer may not ask


def _marked_names(marks: DataMarks, path: str, stack: str) -> Iterator[str]:
    """Yield a path's relative names, such as ``./data``, by the stack's local marker files."""
    real = os.path.realpath(path)
    for mark in marks.around(path):
        tail = mark.name.removeprefix(".")
        if mark.stack == stack and mark.path == real:
            yield mark.name
        elif mark.stack == stack and mark.path.endswith(tail):
            yield relative_name(real, mark.path.removesuffix(tail) or "/")


def _belongs_to_project(path: str, folder: str, *, is_computed: bool) -> bool:
    own = Path(os.path.realpath(folder))
    above = [each for each in own.parents if each == Path.cwd() or os.path.lexists(each / ".git")]
    if is_computed and os.path.lexists(path):
        above.append(own.parent)  # scripts keep their Compose files in a folder beside the data
    # Folders such as /srv and the home folder hold more than one project's files.
    tops = (top for top in (own, *above) if len(top.parts) > 2 and top != Path.home())
    real = os.path.realpath(path)
    return not is_system_path(path) and any(is_within(real, str(top)) for top in tops)
