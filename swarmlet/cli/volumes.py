"""``volume``: the volumes of all nodes."""

import re
from contextlib import closing
from typing import Final, TypedDict, TypeVar, Unpack

import click
from msgspec.structs import replace

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.limited_access import require_allowed
from swarmlet.cli.common.loose_journals import warn_of_journals_of_volumes
from swarmlet.cli.common.options import (
    DETACH,
    FILE,
    INSPECT_FORMAT,
    NODE,
    TIMEOUT,
    YES,
    FilterValues,
    ObjectNameType,
    list_options,
)
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import CliError, DidNotConverge, InvalidSpec, UsageError
from swarmlet.cli.volume_backups import (
    CALL_TIMEOUT,
    WHICH,
    backup_id,
    backup_note,
    describe_for_question,
    moment_to_restore,
    note_unpaused,
)
from swarmlet.cli.volume_services import then_wait_for_services
from swarmlet.cli.volume_upload import Upload, open_upload, uploaded
from swarmlet.client.api import Client
from swarmlet.client.typed import ask, ask_for_json, decode, find
from swarmlet.model.api.grants import Changes
from swarmlet.model.api.volume_operations import (
    BACK_UP,
    CANCEL,
    LIST_BACKUPS,
    MOVE,
    RESTORE,
    SHOW_REQUEST,
    VERIFY,
    AcceptedRequest,
    RepositoryQuery,
    VolumeBackupListing,
    VolumeBackupRequest,
    VolumeMoveRequest,
    VolumeUploadQuery,
)
from swarmlet.model.api.volumes import (
    LIST_PROTECTION,
    LIST_VOLUMES,
    REMOVE_VOLUME,
    SHOW_VOLUME,
    ListedVolume,
    VolumeDetails,
    VolumeListing,
    VolumeListQuery,
    VolumeRemovalQuery,
)
from swarmlet.model.api_routes import Nothing, Request, TypedRoute
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import format_bytes
from swarmlet.model.volumes.labels import VOLUME_NAME
from swarmlet.model.volumes.records import NO_DATA
from swarmlet.runtime.clock import SECOND, format_time
from swarmlet.runtime.plain_text import one_line, shown_text

COLUMNS: Final = (
    Column("NAME", "Name", 0),
    Column("NODE", "Node", 1),
    Column("ROLE", "Role", 1),
    Column("SIZE", "Size", 1),
    Column("CREATED", "CreatedAt", 4),
    Column("UPDATED", "UpdatedAt", 2),
    Column("SERVICES", "Services", 3),
    Column("COPIED", "CopiedAt", 2),
    Column("BACKED UP", "BackedUpAt", 2),
    Column("VERIFIED", "VerifiedAt", 2),
    Column("STATUS", "Status", 5),
)

BACKUP_COLUMNS: Final = (
    Column("ID", "ID"),
    Column("TIME", "Time"),
    Column("CREATED", "CreatedAt", 2),
    Column("VOLUMES", "Volumes", 1),
    Column("VERIFIED", "VerifiedAt", 1),
    Column("SIZE", "Size", 1),
    Column("NOTE", "Note", 1),
)

_PROTECTION_TIMES: Final = ("CopiedAt", "BackedUpAt", "VerifiedAt")

#: The options of ``restore`` that need another, and those that rule others out.
_NEEDS: Final = {"--discard": "--into", "--subpath": "--upload", "--no-unpack": "--upload"}
_EXCLUDES: Final = {
    "--upload": ("--from", "--secret", "--backup", "--at", "--as", "--into", "--detach"),
    "--at": ("--backup",),
    "--into": ("--as",),
}

_NAME: Final = click.argument("volume", type=ObjectNameType("volume"))
_NAMES: Final = click.argument(
    "volumes", nargs=-1, required=True, metavar="VOLUME...", type=ObjectNameType("volume")
)
_SECRET: Final = click.option(
    "--secret",
    default="",
    type=ObjectNameType("secret"),
    help="The secret with RESTIC_PASSWORD and the keys of the store.",
)
_PLACE: Final = "A folder or .tar file on the volume's node, or an s3: address."
_FROM: Final = click.option("--from", "repository", default="", metavar="PLACE", help=_PLACE)


class _RepositoryOptions(TypedDict):
    repository: str
    secret: str
    node: str


class _WaitOptions(TypedDict):
    detach: bool
    timeout: str


class _MoveOptions(_WaitOptions):
    source: str
    force: bool


class _BackupOptions(_WaitOptions):
    repository: str
    secret: str
    command: str | None
    pause: bool | None
    new_repository: bool


class _VerifyOptions(_RepositoryOptions, _WaitOptions):
    backup: str
    command: str | None


class _RestoreOptions(_RepositoryOptions, _WaitOptions):
    backup: str
    at: str | None
    name: str | None
    into: str | None
    discard: bool
    upload: str | None
    subpath: str | None
    no_unpack: bool


_WithWarnings = TypeVar(
    "_WithWarnings", bound=VolumeListing | VolumeBackupListing | AcceptedRequest
)


def _patient_client(app: App) -> closing[Client]:
    """A client that waits for as long as all nodes may need to answer."""
    return closing(app.client_with_timeout(timeout=CALL_TIMEOUT))


def _ask_and_warn(
    app: App, route: TypedRoute[Request, _WithWarnings], request: Request, **segments: str
) -> _WithWarnings:
    with _patient_client(app) as client:
        reply = ask(client, route, request, **segments)
    for warning in reply.warnings:
        app.warn(warning)
    return reply


@click.command(epilog=example("swarmlet volume ls -f node=wrk-2"))
@list_options("name", "node", "service")
@pass_app
def ls(app: App, wanted: FilterValues) -> None:
    """List the volumes of all nodes, and their copies."""
    listing = _ask_and_warn(app, LIST_VOLUMES, VolumeListQuery(size=not app.quiet))
    volumes = [volume for volume in listing.volumes if _passes_filters(volume, wanted)]
    volumes.sort(key=lambda v: (v.name, v.role != "primary", v.node))
    rows = list(map(_table_row, volumes))
    if app.quiet:
        rows = list({row["Name"]: row for row in rows}.values())
    # These columns are of use only where the cluster manages volumes.
    is_managed = any(volume.protection for volume in volumes)
    columns = [c for c in COLUMNS if is_managed or c.field not in _PROTECTION_TIMES]
    print_table(app, columns, rows, key="Name")
    if app.quiet:
        return
    for volume in volumes:
        if volume.protection and volume.protection.backed_up_at:
            note_unpaused(app, volume.name, volume.protection.unpaused)
    problems = (f"volume {v.name}: {problem.line}" for v in volumes for problem in v.problems)
    for line in dict.fromkeys(problems):
        app.warn(line)


def _table_row(volume: ListedVolume) -> dict[str, str]:
    protection = volume.protection
    problems = [problem.line for problem in volume.problems]
    return {
        "Name": volume.name,
        "Node": volume.node,
        "Role": volume.role,
        "Status": volume.status or ("at risk" if problems else ""),
        "Size": "" if volume.size is None else format_bytes(volume.size),
        "CreatedAt": ago.describe_age(volume.created_at),
        "UpdatedAt": ago.describe_age(volume.updated_at),
        "Services": ", ".join(volume.services),
        "CopiedAt": _age_or_never(protection.copied_at) if protection else "",
        "BackedUpAt": _age_or_never(protection.backed_up_at) if protection else "",
        "VerifiedAt": _age_or_never(protection.verified_at) if protection else "",
        "Problems": "; ".join(problems),
    }


def _age_or_never(time: str) -> str:
    return ago.describe_age(time) or "never"


def _passes_filters(volume: ListedVolume, wanted: FilterValues) -> bool:
    """Whether a volume passes the filters. A substring of the name matches, as in Docker."""
    nodes = (volume.node, volume.node_id)
    fields = {"name": volume.name, "node": nodes, "service": volume.services}
    return all(any(value in fields[key] for value in values) for key, values in wanted.items())


@click.command(epilog=example("swarmlet volume inspect shop_data"))
@_NAMES
@INSPECT_FORMAT
@pass_app
def inspect(app: App, volumes: tuple[str, ...]) -> None:
    """Show where the data of volumes is, and what was last done with it."""
    print_objects(app, [_inspected(app, name) for name in volumes])


def _inspected(app: App, name: str) -> Json:
    """A volume with all fields that the manager sends. Its warnings go to stderr instead."""
    with _patient_client(app) as client:
        document = ask_for_json(client, SHOW_VOLUME, Nothing(), name=name)
    for warning in decode(document, VolumeDetails).warnings:
        app.warn(warning)
    document.pop("Warnings", None)
    return document


@click.command(epilog=example("swarmlet volume rm shop_data"))
@_NAMES
@click.option("--node", default="", type=NODE, help="The node, if several have such a volume.")
@click.option("-f", "--force", is_flag=True, help="Also if a service mounts it or a node is down.")
@YES
@pass_app
def rm(app: App, volumes: tuple[str, ...], node: str, *, force: bool, yes: bool) -> None:
    """Remove volumes with their data and their copies. Backups stay."""
    app.confirm(f"Remove {', '.join(volumes)} with all data?", assume_yes=yes)

    def remove(name: str) -> None:
        with _patient_client(app) as client:
            ask(client, REMOVE_VOLUME, VolumeRemovalQuery(node=node, force=force), name=name)
        app.out(name)

    require_allowed(app, Changes(volumes=tuple(volumes)))
    for_each_name(app, volumes, remove)


@click.command(epilog=example("swarmlet volume move shop_data wrk-2"))
@_NAME
@click.argument("node", type=NODE)
@click.option(
    "--from",
    "source",
    default="",
    type=NODE,
    help="Take the data of this node: a copy, or its own volume of that name.",
)
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Move an anchor volume. With --from: move even if newer data exists.",
)
@DETACH
@TIMEOUT
@pass_app
def move(app: App, /, volume: str, node: str, **options: Unpack[_MoveOptions]) -> None:
    """Move a volume and its tasks to NODE. Tasks stop only while the last changes are copied."""
    request = VolumeMoveRequest(node=node, source=options["source"], force=options["force"])
    warn_of_journals_of_volumes(app, [volume])
    with then_wait_for_services(app, [volume], options["timeout"], detach=options["detach"]):
        _run_operation(app, volume, MOVE, request, options)


@click.command(epilog=example("swarmlet volume backup --to /mnt/backups --secret restic shop_data"))
@_NAME
@click.option("--to", "repository", default="", metavar="PLACE", help=_PLACE)
@_SECRET
@click.option("--command", metavar="COMMAND", help="Run this shell command in a task first.")
@click.option("--pause/--no-pause", default=None, help="Pause tasks at the end (default).")
@click.option(
    "--new-repository",
    "--anew",
    is_flag=True,
    help="Begin anew: the earlier repository is gone, or this volume replaces an earlier one.",
)
@DETACH
@TIMEOUT
@pass_app
def backup(app: App, /, volume: str, **options: Unpack[_BackupOptions]) -> None:
    """Back up a volume. Defaults come from its service's labels or the cluster's backups."""
    request = VolumeBackupRequest(
        repository=options["repository"],
        secret=options["secret"],
        command=options["command"],
        pause=options["pause"],
        new_repository=options["new_repository"],
    )
    warn_of_journals_of_volumes(app, [volume])
    _run_operation(app, volume, BACK_UP, request, options)


@click.command(epilog=example("swarmlet volume backups shop_data"))
@_NAME
@_FROM
@_SECRET
@click.option("--node", default="", type=NODE, help="Read the repository on this node.")
@list_options()
@pass_app
def backups(app: App, /, volume: str, **options: Unpack[_RepositoryOptions]) -> None:
    """List the complete backups of a volume, the latest last."""
    listing = _ask_and_warn(app, LIST_BACKUPS, _place(options), name=volume)
    rows = [
        {
            "ID": backup.id if app.no_trunc else backup.id[:8],
            "Time": _in_utc(backup.created_at),
            "CreatedAt": ago.describe_age(backup.created_at),
            "Volumes": ", ".join(backup.volumes),
            "VerifiedAt": ago.describe_age(backup.verified_at),
            "Size": "" if backup.size is None else format_bytes(backup.size),
            "Note": backup_note(backup),
        }
        for backup in listing.backups
    ]
    print_table(app, BACKUP_COLUMNS, rows, key="ID")
    for span in listing.spans or ():
        times = f"{_in_utc(span.from_)} to {_in_utc(span.to)}"
        app.note_below_list(f"With --at, a restore reaches any second from {times}.")
    for note in listing.notes:
        app.note_below_list(note)


def _in_utc(time: str) -> str:
    return f"{time[:19].replace('T', ' ')} UTC"


@click.command(epilog=example("swarmlet volume verify shop_data"))
@_NAME
@_FROM
@_SECRET
@click.option(
    "--backup", default="", metavar="WHICH", help=f"Which backup (default: the latest): {WHICH}."
)
@click.option("--command", metavar="COMMAND", help="Run this shell command after the health check.")
@click.option("--node", default="", type=NODE, help="Verify it on this node.")
@DETACH
@TIMEOUT
@pass_app
def verify(app: App, /, volume: str, **options: Unpack[_VerifyOptions]) -> None:
    """Start the service on a restored backup, without a network, and check that it works."""
    request = replace(_request_for_backup(app, volume, options), command=options["command"])
    _run_operation(app, volume, VERIFY, request, options)


@click.command(
    epilog=example(
        "swarmlet volume restore --backup tuesday shop_data",
        "swarmlet volume restore --at '14:31:07' shop_data",
        "swarmlet volume restore --as shop_yesterday shop_data",
        "swarmlet volume restore --into staging_data shop_data",
        "swarmlet volume restore --upload ./data shop_data",
    )
)
@_NAME
@click.option(
    "--from",
    "repository",
    default="",
    metavar="PLACE",
    help="A folder, a .tar file, an s3: address, another volume, or /dev/null for no data.",
)
@_SECRET
@click.option(
    "--backup", default="", metavar="WHICH", help=f"Which backup (default: the latest): {WHICH}."
)
@click.option("--at", metavar="TIME", help="Bring a database back to this second, by its log.")
@click.option(
    "--as", "name", metavar="NAME", help="Restore into a new volume; the tasks keep running."
)
@click.option(
    "--into", metavar="OTHER", type=ObjectNameType("volume"),
    help="Restore into this volume, and restart its tasks; VOLUME stays as it is.",
)  # fmt: skip
@click.option("--discard", is_flag=True, help="With --into: delete the data that is replaced.")
@click.option(
    "--upload", metavar="PATH", type=FILE,
    help="Restore from a folder, a tar archive or a file of this machine; - is a tar on stdin.",
)  # fmt: skip
@click.option("--subpath", metavar="FOLDER", help="With --upload: take only this folder of it.")
@click.option("--no-unpack", is_flag=True, help="With --upload: keep a tar archive as one file.")
@click.option("--node", default="", type=NODE, help="Restore on this node; tasks follow.")
@YES
@DETACH
@TIMEOUT
@pass_app
def restore(app: App, /, volume: str, *, yes: bool, **options: Unpack[_RestoreOptions]) -> None:
    """Restore a volume and restart its tasks. Its present data is set aside."""
    _check_restore_options(options)
    parse_timeout(options["timeout"])  # refuse a bad one before anything is sent
    options = _without_overlooked(app, volume, options)
    if options["upload"]:
        upload = open_upload(app, options["upload"], unpacks=not options["no_unpack"])
        query = VolumeUploadQuery(node=options["node"], subpath=options["subpath"])
        with then_wait_for_services(app, [volume], options["timeout"]):
            restore_upload(app, volume, upload, query, options["timeout"], yes=yes)
        return
    request = _request_for_backup(app, volume, options)
    request = replace(request, name=options["name"] or options["into"] or "")
    # An older manager would overlook the new name, and replace the volume itself.
    if request.name and find(app.client, LIST_PROTECTION) is None:
        raise CliError("this manager's release has no --as or --into", advice="upgrade it first")
    source = "a backup"
    if options["repository"] == NO_DATA:
        source = "an empty volume"
    elif options["at"]:
        until = moment_to_restore(app, volume, options["at"], _place(options))
        request = replace(request, until=until)
        source = app.local_times(format_time(int(until * SECOND)))
    elif not (yes or options["name"]):
        source = describe_for_question(app, volume, _place(options), request.backup)
    if options["into"]:
        request = replace(request, replace=True, discard=options["discard"])
        fate = "deleted" if options["discard"] else "set aside"
        data = f"the data of {volume} at {source}" if options["at"] else f"{source} of {volume}"
        # Its clients would be refused, although the database runs and passes its health check.
        app.note(f"a database in {options['into']} will have the users and passwords of {volume}")
        _confirm_replacement(app, options["into"], data, fate, yes=yes)
    elif not options["name"]:
        warn_of_journals_of_volumes(app, [volume])
        app.confirm(f"Restart the tasks of {volume} with the data of {source}?", assume_yes=yes)
    filled = [request.name or volume]
    with then_wait_for_services(app, filled, options["timeout"], detach=options["detach"]):
        _run_operation(app, volume, RESTORE, request, options)


def _check_restore_options(options: _RestoreOptions) -> None:
    flags = {"name": "--as", "repository": "--from", "no_unpack": "--no-unpack"}
    given = {flags.get(key, f"--{key}") for key, value in options.items() if value}
    for key in ("at", "into", "upload", "subpath"):
        # With a script's empty variable, the volume itself would be restored from its backup.
        if options[key] == "":
            raise UsageError(f"--{key} is empty", advice="give it a value")
    for flag, needed in _NEEDS.items():
        if flag in given and needed not in given:
            raise UsageError(f"{flag} needs {needed}", advice="add that, or leave it out")
    for flag, others in _EXCLUDES.items():
        if flag in given and (clash := given.intersection(others)):
            raise UsageError(f"{flag} does not go with {min(clash)}", advice="leave one out")
    source = options["repository"]
    if source.startswith("."):
        raise InvalidSpec(
            f"invalid place for backups: nodes do not see {source}",
            advice="for a folder or an archive of this machine, use --upload",
        )


def _without_overlooked(app: App, volume: str, options: _RestoreOptions) -> _RestoreOptions:
    """Drop the options that have no effect, with a warning.

    They are no error, because a script may pass them every time.
    """
    kept = options.copy()
    if kept["name"] == "":
        app.warn("--as is empty, so no new volume is made")
    source = kept["repository"]
    if re.fullmatch(VOLUME_NAME, source) and kept["backup"]:
        app.warn(
            f"--backup is ignored: --from {source} copies that volume as it is now; for a backup "
            f"of it: swarmlet volume restore --into {volume} {source}"
        )
        kept["backup"] = ""
    return kept


def _request_for_backup(
    app: App, volume: str, options: _VerifyOptions | _RestoreOptions
) -> VolumeBackupRequest:
    """Build a request for the backup, repository and node that the options name."""
    return VolumeBackupRequest(
        repository=options["repository"],
        secret=options["secret"],
        node=options["node"],
        backup=backup_id(app, volume, options["backup"], _place(options)),
    )


def _place(options: _RepositoryOptions) -> RepositoryQuery:
    return RepositoryQuery(
        repository=options["repository"], secret=options["secret"], node=options["node"]
    )


def _confirm_replacement(app: App, volume: str, data: str, fate: str, *, yes: bool) -> None:
    if find(app.client, SHOW_VOLUME, name=volume) is None:  # its name may be mistyped
        app.warn(f"there is no volume {volume} yet, so it is created")
        app.confirm(f"Create {volume} with {data}?", assume_yes=yes)
        return
    warn_of_journals_of_volumes(app, [volume])  # they are not set aside with the data
    question = f"Give {volume} {data}, and restart its tasks? Its present data is {fate}."
    app.confirm(question, assume_yes=yes)


def restore_upload(
    app: App, volume: str, upload: Upload, query: VolumeUploadQuery, timeout: str, *, yes: bool
) -> None:
    _confirm_replacement(app, volume, upload.title, "set aside", yes=yes)
    with uploaded(app, volume, upload, query) as source:
        request = VolumeBackupRequest(repository=source.volume, node=source.node_id)
        _run_operation(app, volume, RESTORE, request, _WaitOptions(detach=False, timeout=timeout))


@click.command(epilog=example("swarmlet volume cancel shop_data"))
@_NAME
@pass_app
def cancel(app: App, volume: str) -> None:
    """Cancel a move, a backup, a verification or a restore. The volume stays as it is."""
    _ask_and_warn(app, CANCEL, Nothing(), name=volume)
    app.out(volume)


def _run_operation(
    app: App,
    volume: str,
    route: TypedRoute[Request, AcceptedRequest],
    request: Request,
    options: _WaitOptions,
) -> None:
    """Request an operation on a volume, and wait for its end unless ``detach`` is set."""
    limit = parse_timeout(options["timeout"])
    verb = route.path.rpartition("/")[2]
    request_id = _ask_and_warn(app, route, request, name=volume).id
    if isinstance(request, VolumeBackupRequest) and request.name:
        volume = request.name  # the request is recorded with the volume that gets the data
    if options["detach"] or not request_id:
        app.out(volume)
        return
    try:
        _follow_operation(app, volume, verb, request_id, limit)
    except KeyboardInterrupt:
        app.warn(f"the {verb} goes on in the cluster; to end it: swarmlet volume cancel {volume}")
        raise


def _follow_operation(
    app: App, volume: str, verb: str, request_id: str, limit: float | None
) -> None:
    shown = ""
    for status in poll(
        app, lambda: ask(app.client, SHOW_REQUEST, name=volume, id=request_id), limit
    ):
        line = one_line(f"{volume}: {status.message}")
        if status.state == "failed":
            output = (shown_text(text).strip() for text in status.output.split("\n"))
            raise CliError(line, why=" / ".join(filter(None, output)))
        if status.state == "done":
            app.out(app.local_times(line))
            return
        if line != shown:
            app.note(line)
            shown = line
    raise DidNotConverge(
        f"the {verb} of {volume} has not finished, and continues",
        advice=f"swarmlet volume inspect {volume} shows it; swarmlet volume cancel ends it",
    )
