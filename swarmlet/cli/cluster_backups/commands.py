"""``backup enable``, ``now``, ``ls`` and ``disable``."""

import base64
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.cluster_backups.secret import BACKUP_ENV_FILE, read_env_file
from swarmlet.cli.common import ago
from swarmlet.cli.common.options import DETACH, TIMEOUT, YES, list_options
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import BadValue, CliError, DidNotConverge
from swarmlet.client.api import RemoteError, quote_segment
from swarmlet.errors import FailedPrecondition
from swarmlet.model import rehearsal
from swarmlet.model.cluster_backups.layout import parse_place
from swarmlet.model.cluster_backups.settings import DEFAULT_KEEP, DEFAULT_SCHEDULE, PASSWORD
from swarmlet.model.cron import parse_cron, step_warning
from swarmlet.model.json_types import Json
from swarmlet.model.paths import name_first
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.retention import parse_retention
from swarmlet.runtime.plain_text import one_line

_PATH: Final = "/swarmlet/cluster-backups"
_STATE: Final = "the state"

#: Timeout in seconds for calls that wait for restic, which gives a silent store 90 s each time.
_CALL_TIMEOUT: Final = 600.0

#: Every node can read the place's key files, and try passwords on them at its leisure.
_SAFE_LENGTH: Final = 16

COLUMNS: Final = (
    Column("KIND", "Kind", 1),
    Column("NAME", "Name", 0),
    Column("BACKED UP", "BackedUpAt", 0),
    Column("STATUS", "Status", 1),
    Column("REPOSITORY", "Repository", 2),
)
STATE_COLUMNS: Final = (
    Column("ID", "ID"),
    Column("TIME", "Time"),
    Column("CREATED", "CreatedAt", 2),
    Column("IMAGES", "Images", 2),
    Column("CLUSTER", "Cluster", 1),
)


def _overview(app: App) -> Json:
    overview = app.client.find(_PATH)
    if overview is None:
        raise FailedPrecondition(
            "the manager runs an older release of swarmlet, which cannot back up the cluster",
            advice="swarmlet upgrade",
        )
    return overview


def _call(app: App, method: str, path: str, body: Json = None) -> Json:
    with closing(app.client_with_timeout(timeout=_CALL_TIMEOUT)) as client:
        return client.call(method, path, body=body)


def _check(name: str, parse: Callable[[str], object], text: str) -> None:
    try:
        parse(text)
    except ValueError as exc:
        raise BadValue(f"invalid {name}", why=str(exc)) from None


# --- enable ---------------------------------------------------------------------------------------


@click.command(
    epilog=example(
        "swarmlet backup enable --env-file backup.env s3:https://s3.example.com/prod",
        "swarmlet backup enable --schedule @hourly --keep 48,7d,4w /mnt/backups/prod",
    )
)
@click.argument("place")
@BACKUP_ENV_FILE
@click.option(
    "--schedule",
    default="",
    metavar="CRON",
    help=f'Back up at these times (default "{DEFAULT_SCHEDULE}", in UTC).',
)
@click.option(
    "--keep",
    default="",
    metavar="RULE",
    help=f"Keep the last N backups, or one for each day, week and month (default {DEFAULT_KEEP}).",
)
@DETACH
@TIMEOUT
@pass_app
def enable(app: App, /, place: str, env_file: str, *, detach: bool, **options: str) -> None:
    """Back up the cluster's state, images and volumes to PLACE, now and on a schedule.

    PLACE is an s3: address, or a folder that all nodes mount. Without a RESTIC_PASSWORD, one is
    generated and printed. Run it again to change the schedule or the keys, or to see the password.
    """
    schedule = options["schedule"]
    keep = options["keep"]
    _check("place for backups", parse_place, place)
    if schedule:
        _check("--schedule", parse_cron, schedule)
    if keep:
        _check("--keep", parse_retention, keep)
    limit = parse_timeout(options["timeout"])
    # Not from the environment: all nodes would get keys that a user has there for something else.
    secret = read_env_file(env_file) if env_file else b""
    before = _overview(app)
    body = {
        "Place": place,
        "Secret": base64.b64encode(secret).decode(),
        "Schedule": schedule,
        "Keep": keep,
    }
    with app.note_if_slow("opening the place, and checking that each node can use it …"):
        enabled = _call(app, "POST", f"{_PATH}/enable", body)
    # Before the first backup, which may fail or be interrupted while the schedule goes on.
    _print_what_to_keep(app, enabled, env_file)
    for warning in (*enabled["Warnings"], step_warning(schedule), _password_warning(secret)):
        if warning:
            app.warn(warning)
    # Who changes the schedule, or looks up the password, does not expect tasks to be paused.
    if enabled["IsNew"] or _lacks_backups(before):
        _back_up_all(app, limit, detach=detach)
    else:
        _note_next(app, _overview(app))


def _lacks_backups(overview: Json) -> bool:
    volumes = (volume for volume in overview["Volumes"] if volume["HasPlace"])
    return not all(part["BackedUpAt"] for part in (overview["State"], *volumes))


def _password_warning(secret: bytes) -> str:
    password = labels.password_in(secret)
    if 0 < len(password) < _SAFE_LENGTH:
        return "the password is short: whoever can read the place may guess it, and has all secrets"
    return ""


def _print_what_to_keep(app: App, enabled: Json, env_file: str) -> None:
    place = enabled["Place"]
    needs_keys = place.startswith("s3:")
    source = "the lines from stdin" if env_file == "-" else f"the file {env_file}"
    app.note("Keep this outside the cluster and this machine. Nothing else opens the backups:\n")
    app.note(f"  - the place: {place}")
    if env_file:
        app.note(f"  - {source}")
    elif needs_keys:
        app.note("  - the file with the keys of the S3 server")
    if enabled["PrivateCA"]:
        app.note(f"  - the certificate of the S3 server's CA, for the line {labels.CA_KEY}=FILE")
    if enabled["Password"]:
        is_addition = bool(env_file) or needs_keys
        app.note(f"  - this line{', added to that' if is_addition else ', as a file'}:\n")
        app.out(f"{PASSWORD}={enabled['Password']}")
    file = env_file if env_file not in {"", "-"} else "FILE"
    app.note("\nWith that, new machines become this cluster again:\n")
    app.note(f"    swarmlet setup --restore {place} --env-file {file} USER@HOST...\n")


# --- now ------------------------------------------------------------------------------------------


@click.command(epilog=example("swarmlet backup now"))
@DETACH
@TIMEOUT
@pass_app
def now(app: App, timeout: str, *, detach: bool) -> None:
    """Back up the cluster's state, its images and all volumes that have a place for backups."""
    _back_up_all(app, parse_timeout(timeout), detach=detach)


def _back_up_all(app: App, limit: float | None, *, detach: bool) -> None:
    overview = _overview(app)
    if not overview["Place"]:
        raise FailedPrecondition(
            "the cluster's backups are off", advice="swarmlet backup enable PLACE turns them on"
        )
    if app.is_rehearsal():  # else each volume would be refused on its own
        raise rehearsal.refusal("saves no backups")
    run = _Run(app, limit)
    names = [volume["Names"][0] for volume in overview["Volumes"] if volume["HasPlace"]]
    busy = [] if detach else _busy_volumes(overview)
    requests = run.request_volumes(name for name in names if name not in busy)
    if not detach:
        run.await_volumes(requests)
    if busy:
        run.await_idle(busy)
        run.await_volumes(run.request_volumes(busy))
    # Last, so that the saved state knows the backups of the volumes.
    number = app.client.post(f"{_PATH}/now")["Number"]
    if not detach:
        run.await_state(number)
    overview = _overview(app)
    # The problems of a state that has just failed would repeat its error.
    for line in overview["LeftOut"] if _STATE in run.failed else _gaps(overview):
        app.warn(line)
    if run.failed:
        raise CliError(
            f"the backup of {name_first(run.failed)} has failed",
            advice="mend the cause, then run swarmlet backup now",
        )
    _note_next(app, overview)


def _busy_volumes(overview: Json) -> list[str]:
    return [v["Names"][0] for v in overview["Volumes"] if v["HasPlace"] and v["IsBusy"]]


def _note_next(app: App, overview: Json) -> None:
    if next_at := overview.get("State", {}).get("NextAt"):
        app.note(f"The next scheduled backup is at {next_at[:19].replace('T', ' ')} UTC.")


class _Run:
    """One backup of everything. A part that fails is reported, and the others go on."""

    def __init__(self, app: App, limit: float | None) -> None:
        self.failed: list[str] = []
        self._app = app
        self._deadline = None if limit is None else app.monotonic() + limit

    def _fail(self, part: str, reason: str) -> None:
        self._app.warn(f"{part}: {reason}")
        self.failed.append(part)

    def _poll(self, read: Callable[[], Json]) -> Iterator[Json]:
        app = self._app
        limit = None if self._deadline is None else self._deadline - app.monotonic()
        yield from poll(app, read, limit)
        raise DidNotConverge(
            "the backup has not finished, and continues", advice="swarmlet backup ls shows it"
        )

    def request_volumes(self, names: Iterable[str]) -> dict[str, str]:
        """Request backups, and return the ID of each request that was not refused."""
        requests = {}
        for name in names:
            path = f"/swarmlet/volumes/{quote_segment(name)}/backup"
            try:
                requests[name] = str(self._app.client.post(path, {})["ID"])
            except RemoteError as error:
                self._fail(f"volume {name}", error.message)
        return requests

    def await_idle(self, names: Sequence[str]) -> None:
        """Wait for earlier requests. A backup among them may lack the latest writes."""
        with self._app.note_if_slow(f"waiting for an earlier request for {name_first(names)} …"):
            for overview in self._poll(lambda: self._app.client.get(_PATH)):
                if set(names).isdisjoint(_busy_volumes(overview)):
                    return

    def await_volumes(self, requests: dict[str, str]) -> None:
        """Report each backup when it ends. The leader takes them in an order of its own."""
        waiting = deque(requests)
        if not waiting:
            return

        def read() -> Json:
            name = waiting[0]
            path = f"/swarmlet/volumes/{quote_segment(name)}/requests/{requests[name]}"
            return self._app.client.get(path)

        with self._app.note_if_slow(f"backing up {count_of(len(waiting), 'volume')} …"):
            for status in self._poll(read):
                name = waiting.popleft()
                if status["State"] == "running":
                    waiting.append(name)
                elif status["State"] == "done":
                    self._app.note(one_line(f"volume {name}: {status['Message']}"))
                else:
                    self._fail(f"volume {name}", status["Message"])
                if not waiting:
                    return

    def await_state(self, number: int) -> None:
        with self._app.note_if_slow("saving the state and the images …"):
            overviews = self._poll(lambda: self._app.client.get(_PATH))
            states = (overview.get("State") for overview in overviews)
            state = next(state for state in states if not state or state["Answered"] >= number)
        if not state:
            raise CliError("the cluster's backups were turned off meanwhile")
        if state["Error"]:
            self._fail(_STATE, state["Error"])
        else:
            images = f"{state['Images']} stored image{'' if state['Images'] == 1 else 's'}"
            self._app.note(f"state and {images}: backed up to {state['Repository']}")


def _gaps(overview: Json) -> Iterator[str]:
    """What the backups lack, although nobody has opted out, and what is wrong with them."""
    yield from overview.get("State", {}).get("Problems", ())
    yield from overview["LeftOut"]


# --- ls and disable -------------------------------------------------------------------------------


@click.command(epilog=example("swarmlet backup ls", "swarmlet backup ls --states"))
@click.option("--states", is_flag=True, help="List all backups of the state that the place has.")
@list_options()
@pass_app
def ls(app: App, *, states: bool) -> None:
    """List the latest backup of the cluster's state and of each volume."""
    overview = _overview(app)
    if states:
        _list_states(app)
        return
    rows = [_state_row(overview["State"])] if overview["Place"] else []
    for volume in overview["Volumes"]:
        rows += (_row("volume", name, volume, volume["Status"]) for name in volume["Names"])
    print_table(app, COLUMNS, rows, key="Name")
    if app.quiet:
        return
    for line in _gaps(overview):
        app.warn(line)
    if overview["Place"]:
        app.note_below_list(f"Schedule: {overview['Schedule']}. Keep: {overview['Keep']}.")
    else:
        app.note_below_list("The cluster's backups are off: swarmlet backup enable PLACE")


def _state_row(state: Json) -> dict[str, str]:
    return _row("cluster", "state", state, "at risk" if state["Problems"] else "")


def _row(kind: str, name: str, part: Json, status: str) -> dict[str, str]:
    return {
        "Kind": kind,
        "Name": name,
        "BackedUpAt": ago.describe_age(part["BackedUpAt"]) or "never",
        "Status": status,
        "Repository": part["Repository"],
    }


def _list_states(app: App) -> None:
    rows = [
        {
            "ID": state["ID"] if app.no_trunc else state["ID"][:8],
            "Time": f"{state['CreatedAt'][:19].replace('T', ' ')} UTC",
            "CreatedAt": ago.describe_age(state["CreatedAt"]),
            "Images": str(state["Images"]),
            "Cluster": "this" if state["IsOwn"] else "another",
        }
        for state in _call(app, "GET", f"{_PATH}/states")["States"]
    ]
    print_table(app, STATE_COLUMNS, rows, key="ID")


@click.command(epilog=example("swarmlet backup disable"))
@YES
@pass_app
def disable(app: App, *, yes: bool) -> None:
    """Stop the cluster's backups. Those in the place stay, and so do services' own backups."""
    place = _overview(app)["Place"]
    if not place:
        app.note("The cluster's backups are off already.")
        return
    app.confirm(
        f"Stop backing up the cluster to {place}, and forget its password and keys?", assume_yes=yes
    )
    app.client.post(f"{_PATH}/disable")
    app.note(f"The cluster's backups are off. The earlier ones stay in {place}.")
