"""``volume``: the volumes of all nodes."""

import re
from collections.abc import Mapping
from contextlib import closing
from typing import Final

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.limited_access import require_allowed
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
    moment_to_restore,
    volume_route,
)
from swarmlet.cli.volume_upload import open_upload, uploaded
from swarmlet.model.api.grants import Changes
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import format_bytes
from swarmlet.model.volumes.labels import VOLUME_NAME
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


def _call(app: App, method: str, path: str, body: Json = None, **query: str) -> Json:
    with closing(app.client_with_timeout(timeout=CALL_TIMEOUT)) as client:
        answer = client.call(method, path, body=body, query=query)
    for warning in (answer or {}).pop("Warnings", ()):
        app.warn(warning)
    return answer


@click.command(epilog=example("swarmlet volume ls -f node=wrk-2"))
@list_options("name", "node", "service")
@pass_app
def ls(app: App, wanted: FilterValues) -> None:
    """List the volumes of all nodes, and their copies."""
    volumes = _call(app, "GET", "/swarmlet/volumes", size=str(not app.quiet))["Volumes"]
    volumes = [volume for volume in volumes if _passes_filters(volume, wanted)]
    volumes.sort(key=lambda v: (v["Name"], v["Role"] != "primary", v["Node"]))
    rows = list(map(_table_row, volumes))
    if app.quiet:
        rows = list({row["Name"]: row for row in rows}.values())
    # These columns are of use only where the cluster manages volumes.
    is_managed = any(volume.get("Protection") for volume in volumes)
    columns = [c for c in COLUMNS if is_managed or c.field not in _PROTECTION_TIMES]
    print_table(app, columns, rows, key="Name")
    if app.quiet:
        return
    problems = (f"volume {v['Name']}: {text}" for v in volumes for text in _problem_lines(v))
    for line in dict.fromkeys(problems):
        app.warn(line)


def _problem_lines(volume: Json) -> list[str]:
    problems = (volume.get("Protection") or {}).get("Problems", ())
    return ["; ".join(filter(None, (p["Message"], p["Advice"]))) for p in problems]


def _table_row(volume: Json) -> dict[str, str]:
    protection = volume.get("Protection")
    problems = _problem_lines(volume)
    return {
        **{field: volume[field] for field in ("Name", "Node", "Role")},
        "Status": volume["Status"] or ("at risk" if problems else ""),
        "Size": "" if volume["Size"] is None else format_bytes(volume["Size"]),
        "CreatedAt": ago.describe_age(volume["CreatedAt"]),
        "UpdatedAt": ago.describe_age(volume["UpdatedAt"]),
        "Services": ", ".join(volume["Services"]),
        **{
            field: (ago.describe_age(protection[field]) or "never") if protection else ""
            for field in _PROTECTION_TIMES
        },
        "Problems": "; ".join(problems),
    }


def _passes_filters(volume: Json, wanted: FilterValues) -> bool:
    """Whether a volume passes the filters. A substring of the name matches, as in Docker."""
    nodes = (volume["Node"], volume["NodeID"])
    fields = {"name": volume["Name"], "node": nodes, "service": volume["Services"]}
    return all(any(value in fields[key] for value in values) for key, values in wanted.items())


@click.command(epilog=example("swarmlet volume inspect shop_data"))
@_NAMES
@INSPECT_FORMAT
@pass_app
def inspect(app: App, volumes: tuple[str, ...]) -> None:
    """Show where the data of volumes is, and what was last done with it."""
    print_objects(app, [_call(app, "GET", volume_route(name)) for name in volumes])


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
        _call(app, "DELETE", volume_route(name), node=node, force=str(force))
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
    "-f", "--force", is_flag=True, help="Move an anchor; with --from: although there is newer data."
)
@DETACH
@TIMEOUT
@pass_app
def move(app: App, /, volume: str, timeout: str, *, detach: bool, **options: object) -> None:
    """Move a volume and its tasks to NODE. They stop only for the last changes."""
    _run_operation(app, volume, "move", options, timeout, detach=detach)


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
def backup(app: App, /, volume: str, timeout: str, *, detach: bool, **options: object) -> None:
    """Back up a volume. Its service's labels or the cluster's backups give the defaults."""
    _run_operation(app, volume, "backup", options, timeout, detach=detach)


@click.command(epilog=example("swarmlet volume backups shop_data"))
@_NAME
@_FROM
@_SECRET
@click.option("--node", default="", type=NODE, help="Read the repository on this node.")
@list_options()
@pass_app
def backups(app: App, /, volume: str, **options: str) -> None:
    """List the complete backups of a volume, the latest last."""
    listing = _call(app, "GET", f"{volume_route(volume)}/backups", **options)
    rows = [
        {
            "ID": backup["ID"] if app.no_trunc else backup["ID"][:8],
            "Time": _in_utc(backup["CreatedAt"]),
            "CreatedAt": ago.describe_age(backup["CreatedAt"]),
            "Volumes": ", ".join(backup["Volumes"]),
            "VerifiedAt": ago.describe_age(backup["VerifiedAt"]),
            "Size": "" if backup.get("Size") is None else format_bytes(backup["Size"]),
            "Note": backup_note(backup),
        }
        for backup in listing["Backups"]
    ]
    print_table(app, BACKUP_COLUMNS, rows, key="ID")
    for span in listing.get("Spans", ()):
        times = f"{_in_utc(span['From'])} to {_in_utc(span['To'])}"
        app.note_below_list(f"With --at, a restore reaches any second from {times}.")
    for note in listing.get("Notes", ()):
        app.note_below_list(note)


def _in_utc(time: str) -> str:
    return f"{time[:19].replace('T', ' ')} UTC"


@click.command(epilog=example("swarmlet volume verify shop_data"))
@_NAME
@_FROM
@_SECRET
@click.option("--backup", default="", metavar="WHICH", help=f"Not the latest backup, but {WHICH}.")
@click.option("--command", metavar="COMMAND", help="Run this shell command after the health check.")
@click.option("--node", default="", type=NODE, help="Verify it on this node.")
@DETACH
@TIMEOUT
@pass_app
def verify(app: App, /, volume: str, timeout: str, *, detach: bool, **options: object) -> None:
    """Start the service on a restored backup, without a network, and check that it works."""
    options["backup"] = _chosen_backup(app, volume, options)
    _run_operation(app, volume, "verify", options, timeout, detach=detach)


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
    help="A folder, a .tar file, an s3: address, or another volume, such as one set aside.",
)
@_SECRET
@click.option("--backup", default="", metavar="WHICH", help=f"Not the latest backup, but {WHICH}.")
@click.option("--at", metavar="TIME", help="Bring a database back to this second, by its log.")
@click.option("--as", "name", metavar="NAME", help="Make a new volume; tasks run on.")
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
def restore(
    app: App, /, volume: str, timeout: str, *, yes: bool, detach: bool, **options: object
) -> None:
    """Restore a volume and restart its tasks. Its present data is set aside."""
    _check_restore_options(volume, options | {"detach": detach})
    parse_timeout(timeout)  # refuse a bad one before anything is sent
    options = _without_overlooked(app, volume, options)
    if options["upload"]:
        restore_upload(app, volume, options, timeout, yes=yes)
        return
    body = {key: options[key] for key in ("repository", "secret", "node")}
    body["backup"] = _chosen_backup(app, volume, options)
    body["name"] = options["name"] or options["into"] or ""
    # An older manager would overlook the new name, and replace the volume itself.
    if body["name"] and app.client.find("/swarmlet/volume-protection") is None:
        raise CliError("this manager's release has no --as or --into", advice="upgrade it first")
    source = "a backup"
    if options["at"]:
        body["until"] = until = moment_to_restore(app, volume, str(options["at"]), _place(options))
        source = app.local_times(format_time(int(until * SECOND)))
    if options["into"]:
        body |= {"replace": True, "discard": options["discard"]}
        fate = "deleted" if options["discard"] else "set aside"
        data = f"the data of {volume} at {source}" if options["at"] else f"{source} of {volume}"
        _confirm_replacement(app, str(options["into"]), data, fate, yes=yes)
    elif not options["name"]:
        app.confirm(f"Restart the tasks of {volume} with the data of {source}?", assume_yes=yes)
    _run_operation(app, volume, "restore", body, timeout, detach=detach)


def _check_restore_options(volume: str, options: Mapping[str, object]) -> None:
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
    source = str(options["repository"])
    if source.startswith("."):
        raise InvalidSpec(
            f"invalid place for backups: nodes do not see {source}",
            advice="for a folder or an archive of this machine, use --upload",
        )


def _without_overlooked(app: App, volume: str, options: Mapping[str, object]) -> dict[str, object]:
    """Drop the options that have no effect, with a warning. Scripts may always pass them."""
    kept = dict(options)
    if kept["name"] == "":
        app.warn("--as is empty, so no new volume is made")
    source = str(kept["repository"])
    if re.fullmatch(VOLUME_NAME, source) and kept["backup"]:
        app.warn(
            f"--backup is ignored: --from {source} copies that volume as it is now; for a backup "
            f"of it: swarmlet volume restore --into {volume} {source}"
        )
        kept["backup"] = ""
    return kept


def _chosen_backup(app: App, volume: str, options: Mapping[str, object]) -> str:
    return backup_id(app, volume, str(options["backup"]), _place(options))


def _place(options: Mapping[str, object]) -> dict[str, str]:
    return {key: str(options[key]) for key in ("repository", "secret", "node")}


def _confirm_replacement(app: App, volume: str, data: str, fate: str, *, yes: bool) -> None:
    if app.client.find(volume_route(volume)) is None:  # its name may be mistyped
        app.warn(f"there is no volume {volume} yet, so it is created")
        app.confirm(f"Create {volume} with {data}?", assume_yes=yes)
        return
    question = f"Give {volume} {data}, and restart its tasks? Its present data is {fate}."
    app.confirm(question, assume_yes=yes)


def restore_upload(
    app: App, volume: str, options: Mapping[str, object], timeout: str, *, yes: bool
) -> None:
    upload = open_upload(app, str(options["upload"]), unpacks=not options["no_unpack"])
    _confirm_replacement(app, volume, upload.title, "set aside", yes=yes)
    query = {key: str(options[key]) for key in ("node", "subpath") if options[key]}
    with uploaded(app, volume, upload, query) as source:
        body = {"repository": source.volume, "node": source.node_id}
        _run_operation(app, volume, "restore", body, timeout, detach=False)


@click.command(epilog=example("swarmlet volume cancel shop_data"))
@_NAME
@pass_app
def cancel(app: App, volume: str) -> None:
    """Cancel a move, a backup, a verification or a restore. The volume stays as it is."""
    _call(app, "POST", f"{volume_route(volume)}/cancel")
    app.out(volume)


def _run_operation(
    app: App, volume: str, verb: str, options: Mapping[str, object], timeout: str, *, detach: bool
) -> None:
    """Request an operation on a volume, and wait for its end unless ``detach`` is set."""
    limit = parse_timeout(timeout)
    body = {name.title().replace("_", ""): value for name, value in options.items()}
    request_id = _call(app, "POST", f"{volume_route(volume)}/{verb}", body)["ID"]
    volume = str(options.get("name") or volume)
    if detach or not request_id:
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
    path = f"{volume_route(volume)}/requests/{request_id}"
    shown = ""
    for status in poll(app, lambda: app.client.get(path), limit):
        line = one_line(f"{volume}: {status['Message']}")
        if status["State"] == "failed":
            output = (shown_text(text).strip() for text in status.get("Output", "").split("\n"))
            raise CliError(line, why=" / ".join(filter(None, output)))
        if status["State"] == "done":
            app.out(app.local_times(line))
            return
        if line != shown:
            app.note(line)
            shown = line
    raise DidNotConverge(
        f"the {verb} of {volume} has not finished, and continues",
        advice=f"swarmlet volume inspect {volume} shows it; swarmlet volume cancel ends it",
    )
