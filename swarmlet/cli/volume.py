"""``volume``: the volumes of all nodes."""

from contextlib import closing
from typing import Any, Final

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.options import (
    DETACH,
    INSPECT_FORMAT,
    NODE,
    TIMEOUT,
    YES,
    FilterValues,
    ObjectNameType,
    list_options,
)
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.polling import RetryingPoller
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import CliError, DidNotConverge, strip_control_chars
from swarmlet.client import quote_segment
from swarmlet.model.sizes import format_bytes

Json = Any

COLUMNS: Final = (
    Column("NAME", "Name", 0),
    Column("NODE", "Node", 1),
    Column("ROLE", "Role", 1),
    Column("SIZE", "Size", 1),
    Column("CREATED", "CreatedAt", 4),
    Column("UPDATED", "UpdatedAt", 2),
    Column("SERVICES", "Services", 3),
    Column("STATUS", "Status", 5),
)

#: Seconds for all nodes to answer, and between two looks at an operation.
_CALL_TIMEOUT: Final = 180.0
_POLL: Final = 0.25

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


def _path(volume: str) -> str:
    return f"/swarmlet/volumes/{quote_segment(volume)}"


def _call(app: App, method: str, path: str, body: Json = None, **query: str) -> Json:
    with closing(app.client_with_timeout(timeout=_CALL_TIMEOUT)) as client:
        answer = client.call(method, path, body=body, query=query)
    for warning in (answer or {}).pop("Warnings", ()):
        app.warn(warning)
    return answer


@click.command(epilog=example("swarmlet volume ls -f node=wrk-2"))
@list_options("name", "node", "service")
@pass_app
def ls(app: App, wanted: FilterValues, style: str, *, quiet: bool, no_trunc: bool) -> None:
    """List the volumes of all nodes, and their copies."""
    quiet = quiet or app.quiet
    volumes = _call(app, "GET", "/swarmlet/volumes", size=str(not quiet))["Volumes"]
    rows = [
        {
            **{field: volume[field] for field in ("Name", "Node", "Role", "Status")},
            "Size": "" if volume["Size"] is None else format_bytes(volume["Size"]),
            "CreatedAt": ago.format_age(volume["CreatedAt"]),
            "UpdatedAt": ago.format_age(volume["UpdatedAt"]),
            "Services": ", ".join(volume["Services"]),
        }
        for volume in sorted(volumes, key=lambda v: (v["Name"], v["Role"] != "primary", v["Node"]))
        if _matches(volume, wanted)
    ]
    names = list(dict.fromkeys(row["Name"] for row in rows)) if quiet else None
    print_table(app, COLUMNS, rows, style=style, ids=names, no_trunc=no_trunc)


def _matches(volume: Json, wanted: FilterValues) -> bool:
    """A part of the name matches, as in Docker."""
    nodes = (volume["Node"], volume["NodeID"])
    fields = {"name": volume["Name"], "node": nodes, "service": volume["Services"]}
    return all(any(value in fields[key] for value in values) for key, values in wanted.items())


@click.command(epilog=example("swarmlet volume inspect shop_data"))
@_NAMES
@INSPECT_FORMAT
@pass_app
def inspect(app: App, volumes: tuple[str, ...], style: str) -> None:
    """Show where the data of volumes is, and what was last done with it."""
    print_objects(app, [_call(app, "GET", _path(name)) for name in volumes], style or app.style)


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
        _call(app, "DELETE", _path(name), node=node, force=str(force))
        app.out(name)

    for_each_name(app, volumes, remove)


@click.command(epilog=example("swarmlet volume move shop_data wrk-2"))
@_NAME
@click.argument("node", type=NODE)
@click.option(
    "--from",
    "source",
    default="",
    type=NODE,
    help="Take the data of this node: one of several, or a copy.",
)
@DETACH
@TIMEOUT
@pass_app
def move(app: App, volume: str, node: str, source: str, timeout: str, *, detach: bool) -> None:
    """Move a volume and its tasks to NODE. They stop only for the last changes."""
    _run(app, volume, "move", {"Node": node, "Source": source}, timeout, detach=detach)


@click.command(epilog=example("swarmlet volume backup --to /mnt/backups --secret restic shop_data"))
@_NAME
@click.option("--to", "repository", default="", metavar="PLACE", help=_PLACE)
@_SECRET
@click.option("--command", metavar="COMMAND", help="Run this shell command in a task first.")
@click.option("--pause/--no-pause", default=None, help="Pause tasks at the end (default).")
@DETACH
@TIMEOUT
@pass_app
def backup(app: App, /, volume: str, timeout: str, *, detach: bool, **options: object) -> None:
    """Back up a volume. The labels of its service give the defaults."""
    body = {name.title(): value for name, value in options.items()}
    _run(app, volume, "backup", body, timeout, detach=detach)


@click.command(epilog=example("swarmlet volume restore --backup 4f2a91c7 shop_data"))
@_NAME
@click.option("--from", "repository", default="", metavar="PLACE", help=_PLACE)
@_SECRET
@click.option("--backup", default="", metavar="ID", help="Restore this backup, not the latest.")
@click.option("--node", default="", type=NODE, help="Restore on this node; tasks follow.")
@YES
@DETACH
@TIMEOUT
@pass_app
def restore(
    app: App, /, volume: str, timeout: str, *, yes: bool, detach: bool, **options: object
) -> None:
    """Restore a volume and restart its tasks. Its present data is set aside."""
    app.confirm(f"Restart the tasks of {volume} with the data of a backup?", assume_yes=yes)
    body = {name.title(): value for name, value in options.items()}
    _run(app, volume, "restore", body, timeout, detach=detach)


@click.command(epilog=example("swarmlet volume cancel shop_data"))
@_NAME
@pass_app
def cancel(app: App, volume: str) -> None:
    """Cancel a move, a backup or a restore. The volume stays as it is."""
    _call(app, "POST", f"{_path(volume)}/cancel")
    app.out(volume)


def _run(app: App, volume: str, verb: str, body: Json, timeout: str, *, detach: bool) -> None:
    """Ask for an operation, and wait for its end."""
    limit, start = parse_timeout(timeout), app.monotonic()
    ident = _call(app, "POST", f"{_path(volume)}/{verb}", body)["ID"]
    if detach or not ident:
        app.out(volume)
        return
    poller, shown = RetryingPoller(app, app.note), ""
    while limit is None or app.monotonic() - start <= limit:
        if status := poller.poll(lambda: app.client.get(f"{_path(volume)}/requests/{ident}")):
            line = strip_control_chars(f"{volume}: {status['Message']}")
            if status["State"] == "failed":
                raise CliError(line)
            if status["State"] == "done":
                app.out(line)
                return
            if line != shown:
                app.note(shown := line)
        app.sleep(_POLL)
    raise DidNotConverge(
        f"the {verb} of {volume} has not finished, and continues",
        advice=f"swarmlet volume inspect {volume} shows it; swarmlet volume cancel ends it",
    )
