"""Stops a deployment that would start a service on an empty folder, in place of its data.

Under Compose, the data moves with a folder that is renamed. Here it is in a volume that is named
after the path. The stack's records tell which path each mount has had, in every checkout.
"""

import shlex
from pathlib import Path
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.errors import NotConfirmed
from swarmlet.cli.stacks import volume_export
from swarmlet.cli.stacks.absolute_paths import missing_on_nodes
from swarmlet.cli.stacks.data import compose_command
from swarmlet.client.api import RemoteError
from swarmlet.errors import SwarmletError
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.compose.data_paths import DataPath, data_paths, former_names
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.compose.host_folders import is_node_folder
from swarmlet.stack.compose.local_mounts import plan_paths
from swarmlet.stack.compose.paths import Found, Keeping, absolute_mounts, volume_name
from swarmlet.stack.project import Project

_UNCHANGED: Final = "no service was changed"


def require_own_data(app: App, project: Project, facts: ComposeFacts) -> None:
    """Raise NotConfirmed if a mount would be empty, although another path has its data.

    The error has the choices for the first such path. Further ones get warnings.
    """
    refusals = _refusals_of_node_folders(app, project, facts)
    for data in data_paths(plan_paths(project.root, facts), facts):
        if data.is_confirmed or data.is_prepared:
            continue
        for former in former_names(data.uses, facts):
            if former != data.name and _would_lack_data(app, facts, data, former):
                refusals.append(_refusal(project, facts, data, former))
    for other in refusals[1:]:
        app.warn(one_line(f"{other.message}; {other.advice}"))
    if refusals:
        raise refusals[0]


def _would_lack_data(app: App, facts: ComposeFacts, data: DataPath, former: str) -> bool:
    """Whether services have written to the volume of ``former``, and ``data`` has nothing."""
    if data.has_volume and _may_have_files(app, data.volume):
        return False  # it returns to a folder that it knows, as after a git revert
    volume = volume_name(facts.stack, former)
    record = facts.paths.remembered[former]
    if record.keeping is Keeping.DATA or not data.is_sent:
        return _may_have_files(app, volume)
    # A folder of settings may be renamed freely, if no service keeps its data among them.
    try:
        return volume_export.has_data_of_services(app, volume, record, data.path)
    except SwarmletError as error:
        # A pipeline that may not read volumes would otherwise be refused for ever.
        return not (isinstance(error, RemoteError) and error.status == 403)


def _may_have_files(app: App, volume: str) -> bool:
    try:
        return volume_export.has_files(app, volume)
    except SwarmletError:
        return True


def _refusal(project: Project, facts: ComposeFacts, data: DataPath, former: str) -> NotConfirmed:
    compose = compose_command(facts.stack, project.folder)
    volume = volume_name(facts.stack, former)
    confirm = f"deploy with {data.option} {shlex.quote(data.name)}"
    copy = (
        f"{compose} down --remove-orphans && swarmlet volume restore --from {volume} {data.volume}"
    )
    if data.local.found is Found.FILE and Path(former).name != Path(data.name).name:
        # A copy of the volume would have the file under its old name, which nobody mounts.
        copy = (
            f"{compose} fetch {shlex.quote(former)} --to FOLDER, "
            f"copy its file to {data.name}, then {confirm}"
        )
    return NotConfirmed(
        f"{data.name} would get the empty volume {data.volume}, "
        f"but its data is in {volume}, as {former}",
        why=_UNCHANGED,
        advice=f"to go on as before: mount it as {former} again; "
        f"to take the data along: {copy}; to go on without that data: {confirm}",
    )


def _refusals_of_node_folders(
    app: App, project: Project, facts: ComposeFacts
) -> list[NotConfirmed]:
    """A refusal for each absolute path that no node has, and that replaces a path with data."""
    former = {
        path: name
        for path, mount in absolute_mounts(project).items()
        if path not in facts.paths.mounted and not is_node_folder(path, facts)
        for name in former_names(mount.uses, facts)
    }
    compose = compose_command(facts.stack, project.folder)
    return [
        NotConfirmed(
            f"{path} would be an empty folder on a node, in place of the data of {former[path]}",
            why=_UNCHANGED,
            advice=f"to keep the data: mount it as {former[path]} again; "
            f"to move it: {compose} fetch {shlex.quote(former[path])} --to FOLDER, "
            "then copy that to this path on a node; to start empty: create that folder on a node",
        )
        for path in missing_on_nodes(app, former)
    ]
