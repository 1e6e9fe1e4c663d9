"""Stops a deployment that would start a service on an empty folder, in place of its data.

Under Compose, the data moves with a folder that is renamed. Here it is in a volume that is named
after the path. The cluster knows what each service has last mounted, in every checkout.
"""

import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.errors import NotConfirmed
from swarmlet.cli.stacks import volume_export
from swarmlet.cli.stacks.absolute_paths import missing_on_nodes
from swarmlet.cli.stacks.data import compose_command
from swarmlet.errors import SwarmletError
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.compose.data_paths import (
    IN_VOLUME,
    MountPlace,
    data_paths,
    former_places,
    may_exist,
)
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.compose.host_folders import is_node_folder
from swarmlet.stack.compose.local_mounts import plan_paths
from swarmlet.stack.compose.paths import Found, Keeping, PathPlan, absolute_mounts, volume_name
from swarmlet.stack.project import Project

_UNCHANGED: Final = "no service was changed"


class _Move(NamedTuple):
    """The mounts of the local ``path``, whose files would be in another place than before."""

    path: str
    former: MountPlace
    new: MountPlace
    is_sent: bool


def require_own_data(app: App, project: Project, facts: ComposeFacts) -> None:
    """Raise NotConfirmed if a mount would be empty, although another path has its data.

    The error has the choices for the first such path. Further ones get warnings.
    """
    refusals = _refusals_of_node_folders(app, project, facts)
    for move in _unconfirmed_moves(plan_paths(project.root, facts), facts):
        if not _has_own_files(app, facts, move.new) and _leaves_data(app, facts, move):
            refusals.append(_refusal(app, project, facts, move))
    if not refusals:
        return
    # In a clone without its .env, ${DATA}/db is /db, and no choice of the error would be right.
    for warning in project.findings.warnings:
        if warning.variable:
            app.warn(warning.line)
    for other in refusals[1:]:
        app.warn(one_line(f"{other.message}; {other.advice}"))
    raise refusals[0]


def _unconfirmed_moves(plan: PathPlan, facts: ComposeFacts) -> Iterator[_Move]:
    confirmed = {*facts.paths.send, *facts.paths.no_send}
    prepared = {data.path for data in data_paths(plan, facts) if data.is_prepared}
    for path, local in sorted(facts.paths.mounted.items()):
        holder = plan.holder(path)
        if holder is None or holder.record.keeping not in IN_VOLUME:
            continue
        if path in confirmed or holder.path in confirmed or holder.path in prepared:
            continue
        new = MountPlace(holder.name, holder.subpath_of(path))
        for former in former_places(local.uses, new, facts):
            yield _Move(path, former, new, is_sent=holder.record.keeping is Keeping.SENT)


def _has_own_files(app: App, facts: ComposeFacts, place: MountPlace) -> bool:
    """Whether a mount goes to a place with data, as after a git revert."""
    volume = volume_name(facts.stack, place.holder)
    record = facts.paths.remembered.get(place.holder)
    if record is None or record.keeping not in IN_VOLUME or not may_exist(volume, facts):
        return False
    try:
        return volume_export.has_files(app, volume, place.subpath)
    except SwarmletError:
        # Only the records can tell: services have had the whole volume, or some have this part.
        last = (each for mounts in facts.last_mounts.values() for each in mounts.by_target.values())
        has_part = any((each.source, each.subpath) == (volume, place.subpath) for each in last)
        return has_part or not place.subpath


def _leaves_data(app: App, facts: ComposeFacts, move: _Move) -> bool:
    """Whether services may have written to the former place."""
    name, subpath = move.former
    volume = volume_name(facts.stack, name)
    record = facts.paths.remembered[name]
    stays_sent = record.keeping is Keeping.SENT and move.is_sent
    try:
        if not stays_sent:
            return volume_export.has_files(app, volume, subpath)
        # A folder of settings may be renamed freely, if no service keeps its data among them.
        return volume_export.has_data_of_services(app, volume, subpath, record, move.path)
    except SwarmletError as error:
        # A pipeline that may not read volumes could otherwise never rename its settings.
        return not (stays_sent and volume_export.is_forbidden(error))


def _refusal(app: App, project: Project, facts: ComposeFacts, move: _Move) -> NotConfirmed:
    former, new = move.former, move.new
    old_volume = volume_name(facts.stack, former.holder)
    new_volume = volume_name(facts.stack, new.holder)
    confirm = f"deploy with {'--send' if move.is_sent else '--no-send'} {shlex.quote(new.name)}"
    if volume_export.may_read(app, old_volume):
        copy = _way_to_copy(project, facts, move, confirm)
    else:
        # This client could take the services down, but neither copy the data nor start them again.
        copy = "let an admin deploy these files, and follow the advice there"
    empty = "an empty folder in the volume" if new.subpath else "the empty volume"
    return NotConfirmed(
        f"{new.name} would get {empty} {new_volume}, "
        f"but its data is in {old_volume}, as {former.name}",
        why=_UNCHANGED,
        advice=f"to go on as before: mount it as {former.name} again; "
        f"to take the data along: {copy}; to go on without that data: {confirm}",
    )


def _way_to_copy(project: Project, facts: ComposeFacts, move: _Move, confirm: str) -> str:
    former, new = move.former, move.new
    compose = compose_command(facts.stack, project.folder)
    down = f"{compose} down --remove-orphans"
    fetch = f"{compose} fetch {shlex.quote(former.holder)} --to"
    is_file = facts.paths.mounted[move.path].found is Found.FILE
    if is_file and Path(former.name).name != Path(new.name).name:
        # A copy of the volume would have the file under its old name, which nobody mounts.
        return f"{fetch} FOLDER, copy its file to {new.name}, then {confirm}"
    if not (former.subpath or new.subpath):
        volumes = " ".join(volume_name(facts.stack, place.holder) for place in (former, new))
        return f"{down} && swarmlet volume restore --from {volumes} --yes, then deploy again"
    restore = f"{compose} restore {shlex.quote(new.holder)} --yes --from"
    if not new.subpath:
        part = f"--subpath {shlex.quote(former.subpath)}"
        return f"{down} && {fetch} old.tar && {restore} old.tar {part}, then deploy again"
    # A restore replaces the whole volume, so the folder needs its other parts too.
    if former.holder == new.holder:
        fetch = f"{fetch} NEW"
        old = Path("NEW", former.subpath)
    else:
        fetch = f"{fetch} OLD && {compose} fetch {shlex.quote(new.holder)} --to NEW"
        old = Path("OLD", former.subpath)
    return (
        f"{down} && {fetch}, move the data from {old} to {Path('NEW', new.subpath)}, "
        f"run {restore} NEW --subpath . and deploy again"
    )


def _refusals_of_node_folders(
    app: App, project: Project, facts: ComposeFacts
) -> list[NotConfirmed]:
    """A refusal for each absolute path that no node has, and that replaces a path with data."""
    former = {
        path: place
        for path, mount in absolute_mounts(project).items()
        if path not in facts.paths.mounted and not is_node_folder(path, facts)
        for place in former_places(mount.uses, None, facts)
    }
    compose = compose_command(facts.stack, project.folder)
    return [
        NotConfirmed(
            f"{path} would be an empty folder on a node, "
            f"in place of the data of {former[path].name}",
            why=_UNCHANGED,
            advice=f"to keep the data: mount it as {former[path].name} again; "
            f"to move it: {compose} fetch {shlex.quote(former[path].holder)} --to FOLDER, "
            "then copy that to this path on a node; to start empty: create that folder on a node",
        )
        for path in missing_on_nodes(app, former)
    ]
