"""``backup enable``, ``now``, ``check``, ``ls`` and ``disable``."""

import shlex
from collections.abc import Callable, Iterator
from contextlib import closing
from operator import attrgetter
from typing import Final

import click
from msgspec import UNSET

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.cluster_backups import older_managers
from swarmlet.cli.cluster_backups.secret import BACKUP_ENV_FILE, GivenSecret, read_env_file
from swarmlet.cli.cluster_backups.watch import STATE, BackupWatch
from swarmlet.cli.common import ago
from swarmlet.cli.common.options import DETACH, TIMEOUT, YES, list_options
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import BadValue, CliError
from swarmlet.cli.volume_backups import note_unpaused
from swarmlet.client.system import get_info
from swarmlet.client.typed import ask, find
from swarmlet.errors import FailedPrecondition
from swarmlet.model import rehearsal
from swarmlet.model.api import cluster_backups
from swarmlet.model.api.cluster_backups import (
    BackupCheckRequest,
    BackupOverview,
    BackupQuery,
    EnabledBackups,
    EnableRequest,
    PasswordReceipt,
    SavedVolumes,
    StateBackups,
)
from swarmlet.model.api_routes import Nothing, Reply, Request, TypedRoute
from swarmlet.model.cluster_backups.layout import parse_place
from swarmlet.model.cluster_backups.settings import (
    DEFAULT_KEEP,
    DEFAULT_SCHEDULE,
    PASSWORD,
    UNSET_KEEP,
)
from swarmlet.model.cron import parse_cron, step_warning
from swarmlet.model.paths import name_first
from swarmlet.model.volumes import backup_secrets
from swarmlet.model.volumes.retention import parse_retention
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.plain_text import one_line

#: Timeout in seconds for calls that wait for restic, which gives a silent store 90 s each time.
_CALL_TIMEOUT: Final = 600.0

#: Every node can read the place's key files, and try passwords on them at its leisure.
_SAFE_LENGTH: Final = 16

COLUMNS: Final = (
    Column("KIND", "Kind", 1),
    Column("NAME", "Name", 0),
    Column("BACKED UP", "BackedUpAt", 0),
    Column("STATUS", "Status", 1),
    Column("PAUSE", "Pause", 2),
    Column("REPOSITORY", "Repository", 2),
)
STATE_COLUMNS: Final = (
    Column("ID", "ID"),
    Column("TIME", "Time"),
    Column("CREATED", "CreatedAt", 2),
    Column("IMAGES", "Images", 2),
    Column("CLUSTER", "Cluster", 1),
    Column("NOTE", "Note", 1),
)


def _overview(app: App) -> BackupOverview:
    overview = find(app.client, cluster_backups.SHOW)
    if overview is None:
        raise FailedPrecondition(
            "the manager runs an older release of swarmlet, which cannot back up the cluster",
            advice="swarmlet upgrade",
        )
    return overview


def _ask_slow(app: App, route: TypedRoute[Request, Reply], request: Request) -> Reply:
    with closing(app.client_with_timeout(timeout=_CALL_TIMEOUT)) as client:
        return ask(client, route, request)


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
    help="Keep only the last N backups, or one for each day, week and month. With "
    f'"{UNSET_KEEP}", keep all backups for 48 hours, manual ones for a week, '
    f"and then {DEFAULT_KEEP}.",
)
@DETACH
@TIMEOUT
@pass_app
def enable(  # noqa: PLR0913 - its options
    app: App, place: str, env_file: str, *, schedule: str, keep: str, timeout: str, detach: bool
) -> None:
    """Back up the cluster's state, images and volumes to PLACE, now and on a schedule.

    PLACE is an s3: address, or a folder that all nodes mount. If you give no RESTIC_PASSWORD, the
    command generates a password and prints it. Run the command again to change the schedule or the
    keys, or to see the password.
    """
    _check("place for backups", parse_place, place)
    if schedule:
        _check("--schedule", parse_cron, schedule)
    if keep not in {"", UNSET_KEEP}:
        _check("--keep", parse_retention, keep)
    limit = parse_timeout(timeout)
    # Not from the environment: all nodes would get keys that a user has there for something else.
    given = read_env_file(env_file) if env_file else GivenSecret({})
    secret = given.data
    before = _overview(app)  # an older manager is refused with the way out
    body = EnableRequest(
        place=place,
        secret=secret,
        earlier_secret=given.earlier_data,
        doubt=given.doubt,
        schedule=schedule,
        keep=keep,
        confirms=True,
    )
    try:
        with app.note_if_slow("opening the place, and checking that each node can use it …"):
            enabled = _ask_slow(app, cluster_backups.ENABLE, body)
    except KeyboardInterrupt:
        app.warn("the cluster may still turn backups on; repeat the command to see their password")
        raise
    # Only on a terminal: a script may write the output over its only file with the password.
    if app.is_terminal() and _changes_only_terms(app, enabled, before):
        again = f"; to see it: swarmlet backup enable {shlex.quote(enabled.place)}"
        app.note(f"The password stays the same{again if enabled.password else '.'}")
    else:
        # Before the first backup, which may fail or be interrupted while the schedule goes on.
        _print_what_to_keep(app, enabled, env_file)
    if enabled.awaits_receipt:
        receipt = PasswordReceipt(place=enabled.place)
        next(poll(app, lambda: ask(app.client, cluster_backups.CONFIRM, receipt)))
    for warning in (*enabled.warnings, step_warning(schedule), _password_warning(secret)):
        if warning:
            app.warn(warning)
    if enabled.backup:  # the leader has begun
        watch = BackupWatch(app, limit)
        if not detach:
            watch.await_all(enabled.backup)
        _conclude(app, watch)
    elif enabled.is_new or _lacks_backups(_overview(app)):
        _back_up_all(app, limit, detach=detach)
    else:  # a change of the schedule, or a look at the password, must not pause tasks
        _note_next(app, _overview(app))


def _changes_only_terms(app: App, enabled: EnabledBackups, before: BackupOverview) -> bool:
    """Whether the schedule or the retention has changed, and the password is an earlier one."""
    if enabled.is_new or enabled.awaits_receipt or not before.place:
        return False
    terms = attrgetter("schedule", "keep", "keeps_recent")
    return bool(terms(_overview(app)) != terms(before))


def _lacks_backups(overview: BackupOverview) -> bool:
    volumes = (volume for volume in overview.volumes if volume.has_place)
    has_state = overview.state and overview.state.backed_up_at
    return not (has_state and all(volume.backed_up_at for volume in volumes))


def _password_warning(secret: bytes) -> str:
    password = backup_secrets.password_in(secret)
    if 0 < len(password) < _SAFE_LENGTH:
        return "the password is short: whoever can read the place may guess it, and has all secrets"
    return ""


def _print_what_to_keep(app: App, enabled: EnabledBackups, env_file: str) -> None:
    place = enabled.place
    needs_keys = place.startswith("s3:")
    source = "the lines from stdin" if env_file == "-" else f"the file {env_file}"
    app.note("Keep this outside the cluster and this machine. Nothing else opens the backups:\n")
    app.note(f"  - the place: {place}")
    if env_file:
        app.note(f"  - {source}")
    elif needs_keys:
        app.note("  - the file with the keys of the S3 server")
    if enabled.private_ca:
        app.note(
            f"  - the certificate of the S3 server's CA, for the line {backup_secrets.CA_KEY}=FILE"
        )
    if enabled.password:
        is_addition = bool(env_file) or needs_keys
        form = "added to that" if is_addition else "as a file"
        if app.is_terminal():
            app.note(f"  - this line, {form}:\n")
        else:
            app.note(f"  - the line with {PASSWORD} that this command writes to stdout, {form}")
        app.out(f"{PASSWORD}={shlex.quote(enabled.password)}")
    file = env_file if env_file not in {"", "-"} else "FILE"
    app.note("\nWith that, new machines become this cluster again:\n")
    app.note(f"    swarmlet setup --restore {shlex.quote(place)} --env-file {file} USER@HOST...\n")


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
    if not overview.place:
        raise FailedPrecondition(
            "the cluster's backups are off", advice="swarmlet backup enable PLACE turns them on"
        )
    if get_info(app.client).swarm.is_rehearsal:  # else each volume would be refused on its own
        raise rehearsal.refusal("saves no backups")
    watch = BackupWatch(app, limit)
    if overview.takes_full_backups:
        request = ask(app.client, cluster_backups.NOW, BackupQuery(volumes=True))
        if not detach:
            watch.await_all(request)
    else:
        older_managers.back_up_all(app, watch, overview, detach=detach)
    _conclude(app, watch)


def _conclude(app: App, watch: BackupWatch) -> None:
    overview = _overview(app)
    # The problems of a state that has just failed would repeat its error.
    for line in overview.left_out if STATE in watch.failed else _gaps(overview):
        app.warn(line)
    if watch.failed:
        advice = "mend the cause; the cluster tries again by itself, or run swarmlet backup now"
        raise CliError(f"the backup of {name_first(watch.failed)} has failed", advice=advice)
    if watch.unprotected:
        raise CliError(
            f"the latest backup of volume {name_first(watch.unprotected)} cannot be restored",
            advice=f"make a new one: swarmlet volume backup {watch.unprotected[0]}",
        )
    _note_next(app, overview)


def _note_next(app: App, overview: BackupOverview) -> None:
    if overview.state and (next_at := overview.state.next_at):
        app.note(f"The next scheduled backup is at {next_at[:19].replace('T', ' ')} UTC.")


def _gaps(overview: BackupOverview) -> Iterator[str]:
    """Yield the problems of the backups, and a line for each kind of data that they omit."""
    yield from overview.state.problems if overview.state else ()
    for repository in overview.repositories or ():
        if repository.problem:
            yield f"{repository.problem}; {repository.advice}"
    yield from overview.left_out


# --- check ----------------------------------------------------------------------------------------


@click.command(epilog=example("swarmlet backup check", "swarmlet backup check --forget-damaged"))
@click.option(
    "--forget-damaged",
    is_flag=True,
    help="Remove the backups that the last check has found damaged, if they still are.",
)
@YES
@TIMEOUT
@pass_app
def check(app: App, timeout: str, *, forget_damaged: bool, yes: bool) -> None:
    """Check now that the backups can be restored, as the cluster does once a day.

    Each check finds all missing files, and reads another thirtieth of the backed-up data.
    """
    watch = BackupWatch(app, parse_timeout(timeout))
    repositories = _overview(app).repositories
    if repositories is UNSET:
        raise FailedPrecondition(
            "the manager runs an older release of swarmlet, which cannot check backups",
            advice="swarmlet upgrade",
        )
    if not repositories:
        raise FailedPrecondition(
            "the cluster has no backups to check", advice="swarmlet backup enable PLACE makes some"
        )
    problems = [repository.problem for repository in repositories if repository.problem]
    if forget_damaged and problems:
        for problem in problems:
            app.note(one_line(problem))
        app.confirm("Remove the damaged backups, with their files that are whole?", assume_yes=yes)
    ask(
        app.client,
        cluster_backups.CHECK,
        BackupCheckRequest(forget_damaged=forget_damaged and bool(problems)),
    )
    watch.await_checks()
    if watch.failed:
        raise CliError(f"{name_first(watch.failed)} did not pass the check, or did not get one")


# --- ls and disable -------------------------------------------------------------------------------


@click.command(epilog=example("swarmlet backup ls", "swarmlet backup ls --states"))
@click.option("--states", is_flag=True, help="List all stored backups of the cluster's state.")
@list_options()
@pass_app
def ls(app: App, *, states: bool) -> None:
    """List the latest backup of the cluster's state and of each volume."""
    overview = _overview(app)
    if states:
        _list_states(app)
        return
    rows = [_state_row(overview.state)] if overview.state else []
    for volume in overview.volumes:
        rows += (_row("volume", name, volume, volume.status) for name in volume.names)
    print_table(app, COLUMNS, rows, key="Name")
    if app.quiet:
        return
    for line in _gaps(overview):
        app.warn(line)
    for volume in overview.volumes:
        note_unpaused(app, " + ".join(volume.names), volume.unpaused)
    if overview.place:
        recent = "all of 48 hours, a week by hand, and " if overview.keeps_recent else ""
        app.note_below_list(f"Schedule: {overview.schedule}. Keep: {recent}{overview.keep}.")
    else:
        app.note_below_list("The cluster's backups are off: swarmlet backup enable PLACE")


def _state_row(state: StateBackups) -> dict[str, str]:
    if state.is_damaged:
        return _row("cluster", "state", state, "damaged")
    return _row("cluster", "state", state, "at risk" if state.problems else "")


def _row(kind: str, name: str, part: StateBackups | SavedVolumes, status: str) -> dict[str, str]:
    pause = part.pause if isinstance(part, SavedVolumes) else 0
    return {
        "Kind": kind,
        "Name": name,
        "BackedUpAt": ago.describe_age(part.backed_up_at) or "never",
        "Status": status,
        "Pause": f"{pause / SECOND:.1f} s" if pause else "",
        "Repository": part.repository,
    }


def _list_states(app: App) -> None:
    rows = [
        {
            "ID": state.id if app.no_trunc else state.id[:8],
            "Time": f"{state.created_at[:19].replace('T', ' ')} UTC",
            "CreatedAt": ago.describe_age(state.created_at),
            "Images": str(state.images),
            "Cluster": "this" if state.is_own else "another",
            "Note": "damaged" if state.is_damaged else "",
        }
        for state in _ask_slow(app, cluster_backups.STATES, Nothing()).states
    ]
    print_table(app, STATE_COLUMNS, rows, key="ID")


@click.command(epilog=example("swarmlet backup disable"))
@YES
@pass_app
def disable(app: App, *, yes: bool) -> None:
    """Stop backing up the cluster. Existing backups stay, and services' own backups go on."""
    place = _overview(app).place
    if not place:
        app.note("The cluster's backups are off already.")
        return
    app.confirm(
        f"Stop backing up the cluster to {place}, and forget its password and keys?", assume_yes=yes
    )
    ask(app.client, cluster_backups.DISABLE)
    app.note(f"The cluster's backups are off. The earlier ones stay in {place}.")
