"""The steps of ``setup --restore`` that read a backup, begin its recovery, and follow that."""

import secrets
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.cluster_backups import secret
from swarmlet.cli.common import ago
from swarmlet.cli.common.output import count_of
from swarmlet.cli.errors import BadValue, CliError, UsageError
from swarmlet.cli.machines.machine import Machine, run_on_each
from swarmlet.cli.system import backup
from swarmlet.client.typed import decode
from swarmlet.model.api import recovery
from swarmlet.model.api_routes import Reply, TypedRoute
from swarmlet.model.cluster_backups import layout
from swarmlet.model.paths import name_first
from swarmlet.model.quantities import format_bytes
from swarmlet.model.recovery import FoundBackup, RecoveryRequest, RecoveryStatus
from swarmlet.runtime.plain_text import one_line
from swarmlet.security import backups

#: Seconds for a machine to read a backup. Each repository may be silent for 90 s.
_READ_WITHIN: Final = 1500.0

#: The most names in one line.
_NAMED: Final = 12

#: A longer title does not push the ages of all other rows off the screen.
_TITLE_WIDTH: Final = 32


def read_request(
    source: str, *, backup_id: str, env_file: str, passphrase_file: str | None
) -> RecoveryRequest:
    """Build the recovery request for a backup location, or for a file of ``system backup``.

    Raises BadValue.
    """
    path = Path(source)
    if not source.startswith("s3:") and path.is_file():
        if backup_id or env_file:
            raise UsageError(f"{source} is a file, and --backup and --env-file are for a place")
        raw = backup.read_file(path)
        taken = backups.read_header(raw).taken
        state = backup.open_state(raw, passphrase_file)
        return RecoveryRequest(source=path.name, state=state, taken=taken)
    try:
        place = layout.parse_place(source)
    except ValueError as exc:
        raise BadValue(
            "--restore names neither a place of backups nor a file",
            why=str(exc),
            advice="give s3:https://HOST/BUCKET, the absolute path of a folder that the machines "
            "mount, or a file of swarmlet system backup",
        ) from None
    if passphrase_file:
        raise UsageError(f"--passphrase-file is for a file, and this computer has no file {place}")
    given = secret.read_secret(env_file, place)
    return RecoveryRequest(
        source=place, secret=given.data, earlier_secret=given.earlier_data, backup=backup_id
    )


def require_mounted(app: App, request: RecoveryRequest, machines: Sequence[Machine]) -> None:
    """Refuse machines that lack the folder of the backups. Each reads it, and later writes it."""
    if request.state or not request.source.startswith("/"):
        return
    folder = layout.cluster_repository(request.source)

    def check(machine: Machine) -> None:
        status, _ = machine.session.run_bash(f"test -d {shlex.quote(folder)}")
        if status:
            raise CliError(
                f"{machine.name} has no folder {folder}",
                why=layout.likely_mistake(request.source),
                advice="mount the storage with the backups on every machine, and name the folder "
                "that was given to swarmlet backup enable",
            )

    run_on_each(app, machines, check)
    if not request.rehearsal and len(machines) > 1:  # a rehearsal writes nothing there
        _warn_of_copies(app, request.source, machines)


def _warn_of_copies(app: App, place: str, machines: Sequence[Machine]) -> None:
    """Warn if the backup folder is not writable, or not the same folder on all machines.

    Separate copies do for a restore, but each would get only a part of the later backups.
    """
    first, *others = machines
    probe = shlex.quote(f"{place}/probe-{secrets.token_hex(8)}")
    status, _ = first.session.run_bash(f"touch {probe}")
    if status:
        app.warn(f"{first.name} cannot write to {place}, so later backups will fail")
        return
    try:
        apart = [other.name for other in others if other.session.run_bash(f"test -e {probe}")[0]]
    finally:
        first.session.run_bash(f"rm -f {probe}")
    if apart:
        app.warn(
            f"{place} is not the same folder on {first.name} and {name_first(apart)}, so later "
            "backups would be scattered; afterwards, run swarmlet backup enable with another place"
        )


def _post(
    machine: Machine, route: TypedRoute[RecoveryRequest, Reply], request: RecoveryRequest
) -> Reply:
    body = msgspec.to_builtins(request)
    return decode(machine.call_api("POST", route.path, body, timeout=_READ_WITHIN), route.reply)


def survey(app: App, first: Machine, request: RecoveryRequest) -> FoundBackup:
    """Have a machine read the cluster's backup, and print what the backup contains."""
    with app.note_if_slow(f" · {first.name}: reading {one_line(request.source)} …"):
        found = _post(first, recovery.SURVEY, request)
    app.note(f"\nFound the cluster {one_line(found.cluster_name)} in {one_line(request.source)}:")
    rows = list(_describe(found))
    width = min(max(len(title) for title, _ in rows), _TITLE_WIDTH)
    for title, text in rows:
        app.note(f"  {one_line(title):<{width}}  {one_line(text)}".rstrip())
    if found.other_clusters:  # each recovery adds one, and backup ls --states has them all
        ident, taken = max(found.other_clusters.items(), key=lambda pair: pair[1])
        age = ago.describe_age(taken)
        app.note(f"It also has another or an earlier cluster, saved {age}: --backup {ident[:8]}")
    app.note("")
    return found


def _describe(found: FoundBackup) -> Iterator[tuple[str, str]]:
    saved = f"saved {ago.describe_age(found.taken)}"
    yield "state", f"{saved} (backup {found.id[:8]})" if found.id else saved
    counts = {
        "service": found.services,
        "secret": found.secrets,
        "certificate": found.certificates,
        "client": found.clients,
    }
    yield "", ", ".join(count_of(number, noun) for noun, number in counts.items())
    yield "former nodes", name_first(found.nodes, _NAMED)
    if found.stacks:
        yield "stacks", name_first(found.stacks, _NAMED)
    if found.images:
        yield "images", f"{found.images} with {format_bytes(found.image_bytes)}"
    for name in found.missing_images:
        yield f"image {name}", "NOT in the backup"
    for volume in found.volumes:
        if volume.survivor and volume.taken:
            age = ago.describe_age(volume.taken)
            text = f"saved {age}; if {volume.survivor} still has it, that data goes first"
        elif volume.survivor:
            text = f"was on {volume.survivor}, and is back only if it is still there"
        elif volume.problem:
            text = f"NOT restored: {volume.problem}"
        else:
            text = f"saved {ago.describe_age(volume.taken)}"
        yield from ((f"volume {name}", text) for name in volume.names)


def with_subnets(request: RecoveryRequest, machines: Sequence[Machine]) -> RecoveryRequest:
    subnets = {str(a.interface.network) for machine in machines for a in machine.system.addresses}
    return replace(request, subnets=tuple(sorted(subnets)))


def begin(first: Machine, request: RecoveryRequest, found: FoundBackup) -> None:
    """Make a machine the only manager of the cluster that was found, with its services stopped."""
    # By its ID: the real cluster beside a rehearsal may have saved a later state meanwhile.
    _post(first, recovery.BEGIN, replace(request, backup=found.id))
    # Its checks come later, while the data is loaded.
    first.node = replace(first.node, is_member=True, is_manager=True)
    first.report("restored the cluster's state")


def read_status(manager: Machine) -> RecoveryStatus:
    return decode(manager.call_api("GET", recovery.SHOW.path), recovery.SHOW.reply)


def require_same(app: App, manager: Machine, request: RecoveryRequest) -> None:
    """Raise CliError unless the machines' cluster was begun by this same restore."""
    status = read_status(manager)
    anew = "name empty machines; swarmlet -H ssh://USER@HOST leave --force deletes one's cluster"
    if not status.source:
        raise CliError(
            f"{manager.name} is a node of a cluster that runs, and a restore would replace that",
            advice=f"to restore one volume: swarmlet volume restore VOLUME; else {anew}",
        )
    if status.is_rehearsal != request.rehearsal:
        kind = "a rehearsal" if status.is_rehearsal else "a real cluster"
        flag = "add" if status.is_rehearsal else "leave out"
        raise CliError(
            f"{manager.name} is a node of {kind}",
            advice=f"to go on with that, {flag} --rehearse; else {anew}",
        )
    is_other_file = bool(request.state) and ago.parse_timestamp(request.taken) != (
        ago.parse_timestamp(status.taken)
    )
    is_other_backup = not status.backup_id.startswith(request.backup)
    if status.source != request.source or is_other_file or is_other_backup:
        raise CliError(
            f"the cluster of {manager.name} was restored from another backup: {status.source}, "
            f"saved {ago.describe_age(status.taken)}",
            advice=f"to go on with that, repeat its command; else {anew}",
        )
    age = ago.describe_age(status.taken)
    app.note(f"These machines have the state that was saved {age}. Their recovery goes on.")


def load(manager: Machine) -> None:
    """Tell the recovering cluster that all machines have joined, so that it loads its data."""
    manager.call_api("POST", recovery.LOAD.path)
