"""The steps that bring a database back from its dump, if a backup's files cannot be trusted."""

import posixpath
import re
import shlex
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.control.start_order import start_needs
from swarmlet.control.volumes import settings
from swarmlet.model.objects import Service
from swarmlet.model.volumes import choice, labels, unpaused
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    NO_DATA,
    BackupSpec,
    Unpaused,
    VolumeGroup,
    repository_key,
    slot_volumes,
)
from swarmlet.model.volumes.requests import ListedBackup
from swarmlet.state.stopping import is_held, is_stopped
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels

#: The manual's recipe. A password must be in a variable, since advice reaches notifications.
_RECIPE: Final = re.compile(
    r"(?P<program>mariadb-dump|mysqldump)"
    r'(?P<login>(?: -u ?\w+| -p"\$\w+")*)'
    r"(?: --(?:single-transaction|routines|events|triggers|quick|hex-blob))*"
    r"(?: (?:--all-databases|--databases(?: \w+)+)|(?P<database> \w+))"
    r" ?> ?\S+"
)
_CLIENTS: Final = {"mariadb-dump": "mariadb", "mysqldump": "mysql"}

#: An absolute path in a command, without any variable or pattern.
_PATH: Final = re.compile(r"""(?<![^\s>='"])/[\w./-]+(?![^\s;&|)'"])""")


class Wanted(NamedTuple):
    """A backup that somebody wants restored, with the group that made it and its place."""

    group: VolumeGroup
    place: BackupSpec
    backup: ListedBackup
    #: All backups of the volume in that place, the oldest first.
    listed: Sequence[ListedBackup]


def verdict_on(
    view: StoreView, group: VolumeGroup, backup: ListedBackup, names: Collection[str] = ()
) -> Unpaused | None:
    """Judge a backup of a group, and of further volumes that a restore would bring along."""
    declared = group_labels(view, group)
    command = labels.COMMAND.get(declared, "")
    is_database = labels.DATABASE.name in declared
    wanted = {*group.names, *names}.intersection(backup.names)
    return unpaused.judge(backup, wanted, command, is_database=is_database)


def advice(view: StoreView, wanted: Wanted, targets: dict[str, str], node: str = "") -> str:
    """How to load a backup's dump, and how to get its files anyway.

    ``targets`` has the volume that is to get the data, for each volume of the backup that is
    wanted. ``node`` is the node for them, if they have none or are to leave theirs.
    """
    assert wanted.backup.unpaused is not None
    dump_volume, dump_path = _named_dump(view, wanted.group)
    changed = [name for name in targets if name in wanted.backup.unpaused.changed]
    volume = dump_volume if dump_volume in changed else changed[0]
    target = targets[volume]
    read = _options_to_read(view, wanted)
    on_node = f" --node {node}" if node else ""

    client = _client(labels.COMMAND.get(group_labels(view, wanted.group), ""))
    file = f"./{posixpath.basename(dump_path)}" if dump_path else "./DUMP"
    steps = (
        f"swarmlet cp {read} {dump_volume or volume}:{dump_path or '/DUMP'} {file}",
        *_loading_steps(view, target, on_node, client, file),
    )
    parts = []
    # The blanks come first, or they would be noticed only when the volume is empty.
    if not dump_path:
        parts.append(f"to find the file DUMP: swarmlet cp {read} {volume}:/ - | tar -t")
    if not client:
        parts.append("in what follows, replace CLIENT with the command that loads a dump")
    parts.append(f"to load the dump into an empty {target}: {' && '.join(steps)}")
    for other in sorted(targets.keys() - {volume}):
        parts.append(
            f"then, unless {targets[other]} belongs to the database: swarmlet cp {read} "
            f"{other}:/. - | swarmlet volume restore --yes --upload - {targets[other]}"
        )
    if whole := _last_whole(view, wanted):
        parts.append(f"the last backup with whole files is {choice.title_of(whole)}")
    copy = f"{target}-unpaused"
    parts.append(
        f"to take the files anyway: swarmlet volume restore {read}{on_node} --as {copy} {volume} "
        f"&& swarmlet volume restore --yes --from {copy} {target}"
    )
    return "; ".join(parts)


def _loading_steps(
    view: StoreView, target: str, on_node: str, client: str, file: str
) -> Iterator[str]:
    group = view.volumes.get(target)
    server = _server_of(view, group) if group else None
    name = server.spec.name if server else "SERVICE"
    # They would find an empty database, and might set it up anew or offer that to visitors.
    dependents = " ".join(_dependents(view, server)) if server else ""
    if dependents:
        yield f"swarmlet stop {dependents}"
    yield f"swarmlet volume restore --yes{on_node} --from {NO_DATA} {target}"
    if server and is_stopped(view, server):
        yield f"swarmlet start {name}"
    task = name
    if group and server and server.spec.replicas > 1:  # each has a volume of its own
        task = f"{name}.{dict(group.owners).get(server.id, 1)}"
    yield f"swarmlet exec -i {task} sh -c {shlex.quote(client or 'CLIENT')} < {file}"
    if dependents:
        yield f"swarmlet start {dependents}"


def _server_of(view: StoreView, group: VolumeGroup) -> Service | None:
    """The service that has the database in these volumes: the one with a backup command."""
    services = settings.services_of(view, group)
    return max(services, key=lambda s: labels.COMMAND.name in s.spec.labels, default=None)


def _dependents(view: StoreView, server: Service) -> list[str]:
    """The services that depend on a database, and that run or would start with it."""
    names = []
    for service in view.services():
        is_left_alone = is_stopped(view, service) and not is_held(view, service)
        needed = {need.service for need in start_needs(view, service)}
        if server.spec.name in needed and not (service.spec.is_job or is_left_alone):
            names.append(service.spec.name)
    return sorted(names)


def _named_dump(view: StoreView, group: VolumeGroup) -> tuple[str, str]:
    """The volume and the path of the last file that a backup command names; else "" twice."""
    server = _server_of(view, group)
    if server is None:
        return "", ""
    spec = server.spec
    slot = dict(group.owners).get(server.id, 1)
    mounts = slot_volumes(spec.task_template, server.id, spec.name, slot)
    deepest_first = sorted(mounts.items(), key=lambda item: -len(item[1].target))
    for path in reversed(_PATH.findall(labels.COMMAND.get(spec.labels, ""))):
        for name, mount in deepest_first:
            top = posixpath.normpath(mount.target)
            if path.startswith(f"{top}/") and not path.endswith("/"):
                subpath = mount.volume_options.subpath if mount.volume_options else ""
                return name, posixpath.join("/", subpath, posixpath.relpath(path, top))
    return "", ""


def _client(command: str) -> str:
    """The command that loads what a backup command has dumped; "" if that is not known."""
    match = _RECIPE.fullmatch(command.strip())
    if match is None:
        return ""
    return f"{_CLIENTS[match['program']]}{match['login']}{match['database'] or ''}"


def _options_to_read(view: StoreView, wanted: Wanted) -> str:
    """The options with which ``cp`` and ``volume restore`` find the backup."""
    place = wanted.place
    options = f"--backup {wanted.backup.id[:8] or 'latest'}"
    usual = settings.usual_backup_spec(view, wanted.group)
    if usual is None or repository_key(usual.repository) != repository_key(place.repository):
        options += f" --from {shlex.quote(place.repository)}"
    if place.secret_id not in {"", CLUSTER_KEY, usual and usual.secret_id}:
        secret = view.secrets.get(place.secret_id)
        options += f" --secret {secret.spec.name if secret else 'SECRET'}"
    return options


def _last_whole(view: StoreView, wanted: Wanted) -> ListedBackup | None:
    whole = [
        backup
        for backup in wanted.listed
        if verdict_on(view, wanted.group, backup) in {None, Unpaused.UNCHANGED}
        # Those of another volume with this name are no substitute.
        if backup.is_of_new_volume == wanted.backup.is_of_new_volume
    ]
    return choice.last_good(whole)
