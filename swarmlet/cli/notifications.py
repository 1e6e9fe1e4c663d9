"""``notify``: the receivers of messages about problems, and silences."""

import sys
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Final

import click
import msgspec
from msgspec.structs import replace

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common.ago import describe_age
from swarmlet.cli.common.options import FILE, NODE, SERVICE, STACK, F, ObjectNameType, list_options
from swarmlet.cli.common.removal import remove_each
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.common.times import parse_duration_option
from swarmlet.cli.errors import BadValue
from swarmlet.cli.secret import read_data
from swarmlet.client.typed import ask
from swarmlet.errors import NotFound, SwarmletError, Unavailable
from swarmlet.model.api import notifications
from swarmlet.model.api.notifications import (
    NewReceiver,
    Notifications,
    ReceiverReport,
    SilenceReport,
    SilenceRequest,
)
from swarmlet.model.notifications.receiver_urls import RECEIVER_NAME, parse_receiver_url
from swarmlet.model.notifications.records import SilenceScope
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import file_text

#: Timeout in seconds for a test; longer than the daemon's.
_TEST_TIMEOUT: Final = 40.0

_RECEIVER: Final = ObjectNameType("receiver")

_COLUMNS: Final = (
    Column("NAME", "Name"),
    Column("FORM", "Form"),
    Column("ADDRESS", "Address", 1),
    Column("WAITING", "Waiting"),
    Column("STATE", "State", 3),
)


class ReceiverFailed(Unavailable):
    code = "receiver-failed"


@click.command(
    epilog=example(
        "swarmlet notify add --cluster-name prod https://ntfy.sh/TOPIC",
        "swarmlet notify add --form slack --file ./webhook-url",
        "swarmlet notify add --heartbeat < ./monitor-url",
    )
)
@click.argument("url", default="")
@click.option("--file", default="", type=FILE, metavar="FILE", help="Read the URL from this file.")
@click.option(
    "--name",
    default="",
    metavar="NAME",
    help="Name of the receiver (default: the name of its form, such as slack).",
)
@click.option(
    "--form",
    type=click.Choice(["json", "slack", "ntfy"]),
    help="Form of the messages; slack is also for Mattermost and Discord.",
)
@click.option(
    "--heartbeat",
    is_flag=True,
    help="Send no messages; call the URL each minute while all is well.",
)
@click.option("--cluster-name", default="", metavar="TEXT", help="Name of the cluster in messages.")
@pass_app
def add(  # noqa: PLR0913 - its options
    app: App,
    url: str,
    *,
    file: str,
    name: str,
    form: str | None,
    heartbeat: bool,
    cluster_name: str,
) -> None:
    """Add a URL that gets a message when a problem begins or ends.

    If you omit URL, it is read from stdin, which keeps it out of the shell's history. The cluster
    keeps it as a secret. For a login, write https://USER:PASSWORD@HOST/PATH or
    https://:TOKEN@HOST/PATH.
    """
    if url and file:
        raise BadValue("a URL and --file cannot be used together", advice="give only one of them")
    if form and heartbeat:
        raise BadValue("--form and --heartbeat cannot be used together: a heartbeat has no text")
    if name:
        _require_names([name])
    url = url if url not in {"", "-"} else _read_url(file or "-")
    try:
        parsed = parse_receiver_url(url)
    except ValueError as error:
        raise BadValue(str(error)) from None
    chosen = "heartbeat" if heartbeat else form or ""
    request = NewReceiver(url=url, name=name, form=chosen, cluster_name=cluster_name)
    receiver = ask(app.client, notifications.ADD_RECEIVER, request)
    app.out(receiver.name)
    if not (chosen or parsed.certain_form):
        app.note("it gets plain JSON; Mattermost needs --form slack, your own ntfy --form ntfy")
    app.note(f"to try it: swarmlet notify test {receiver.name}")
    if not (heartbeat or _has_heartbeat(app)):
        app.note(
            "a dead cluster sends nothing; to notice that: swarmlet notify add --heartbeat URL"
        )


def _has_heartbeat(app: App) -> bool:
    with suppress(SwarmletError):  # the receiver was added, so the command must not fail
        return any(r.form == "heartbeat" for r in ask(app.client, notifications.SHOW).receivers)
    return False


def _read_url(file: str) -> str:
    if file == "-" and sys.stdin.isatty():
        return console.prompt_hidden("URL").strip()
    return file_text(read_data(file)).strip()


def _require_names(names: Sequence[str]) -> None:
    """Refuse other words before they reach a log: a user may have typed the URL."""
    if not all(map(RECEIVER_NAME.fullmatch, names)):
        raise BadValue(
            "the name of a receiver has 1 to 40 letters, digits, - and _",
            advice="swarmlet notify ls shows the names",
        )


@click.command(epilog=example("swarmlet notify ls", "swarmlet notify ls --format json"))
@list_options()
@pass_app
def ls(app: App) -> None:
    """List the receivers of notifications with their state, and what is silenced."""
    status = ask(app.client, notifications.SHOW)
    rows: list[TableRow] = [
        {key: str(value or "") for key, value in msgspec.to_builtins(receiver).items()}
        | {
            "Waiting": str(receiver.waiting),
            "State": receiver_fault(status, receiver) or "no failure",
        }
        for receiver in status.receivers
    ]
    print_table(app, _COLUMNS, rows, key="Name")
    for entry in status.silences:
        app.note(describe_silence(entry))


def receiver_fault(status: Notifications, receiver: ReceiverReport) -> str:
    """Why a receiver does not get its requests; "" if nothing has failed."""
    if receiver.form == "heartbeat" and status.heartbeat_obstacle:
        return f"withheld: {status.heartbeat_obstacle}"
    if not receiver.error:
        return ""
    dropped = f", {receiver.dropped} messages dropped" if receiver.dropped else ""
    return describe_age(receiver.failing_since or "", "failing for", f"{dropped}: {receiver.error}")


def describe_silence(entry: SilenceReport) -> str:
    subject = f"{entry.scope} {entry.name}" if entry.name else "the whole cluster"
    return f"{subject} is silenced until {entry.until[:19].replace('T', ' ')} UTC"


@click.command(epilog=example("swarmlet notify rm slack"))
@click.argument("names", metavar="NAME...", nargs=-1, required=True, type=_RECEIVER)
@pass_app
def rm(app: App, names: tuple[str, ...]) -> None:
    """Remove receivers, and the messages that wait for them."""
    _require_names(names)
    remove_each(app, notifications.REMOVE_RECEIVER, names)


@click.command("test", epilog=example("swarmlet notify test", "swarmlet notify test slack"))
@click.argument("names", metavar="[NAME...]", nargs=-1, type=_RECEIVER)
@pass_app
def send_test(app: App, names: tuple[str, ...]) -> None:
    """Let the leader send a test message to receivers (default: all), and show the answers."""

    def send(name: str) -> None:
        with closing(app.client_with_timeout(timeout=_TEST_TIMEOUT)) as client:
            result = ask(client, notifications.TEST_RECEIVER, name=name)
        if not result.ok:
            raise ReceiverFailed(f"{name} has not accepted the test: {result.answer}")
        app.out(f"{name} has accepted the test: {result.answer}")

    _require_names(names)
    names = names or tuple(r.name for r in ask(app.client, notifications.SHOW).receivers)
    if not names:
        raise NotFound("the cluster has no receiver", advice="add one: swarmlet notify add")
    for_each_name(app, names, send)


def _scope_options(command: F) -> F:
    options: list[Callable[[F], F]] = [
        click.option(f"--{kind.name}", type=kind, metavar=kind.name.upper(), help=text)
        for kind, text in (
            (SERVICE, "Only this service, with its volumes and routes."),
            (STACK, "Only this stack."),
            (NODE, "Only this node, and what waits for it."),
        )
    ]
    for option in options:
        command = option(command)
    return command


def _scope(*, node: str | None, stack: str | None, service: str | None) -> SilenceRequest:
    names = {SilenceScope.NODE: node, SilenceScope.STACK: stack, SilenceScope.SERVICE: service}
    given = [
        SilenceRequest(scope=scope, name=name) for scope, name in names.items() if name is not None
    ]
    if len(given) > 1:
        raise BadValue(
            "only one of --node, --stack and --service can be used",
            advice="run the command once for each",
        )
    return given[0] if given else SilenceRequest()


@click.command(
    epilog=example(
        "swarmlet notify silence --for 30m", "swarmlet notify silence --node w1 --for 2h"
    )
)
@click.option("--for", "length", default="1h", metavar="TIME", help="Length, by default 1h.")
@_scope_options
@pass_app
def silence(
    app: App, length: str, *, node: str | None, stack: str | None, service: str | None
) -> None:
    """Send no messages about new problems for some time.

    If a problem still exists when the silence ends, it is reported then.
    """
    duration = parse_duration_option("--for", length)
    request = replace(_scope(node=node, stack=stack, service=service), duration=duration)
    created = ask(app.client, notifications.SILENCE, request)
    app.out(app.local_times(describe_silence(created)))


@click.command(epilog=example("swarmlet notify unsilence", "swarmlet notify unsilence --node w1"))
@_scope_options
@pass_app
def unsilence(app: App, *, node: str | None, stack: str | None, service: str | None) -> None:
    """End a silence before its time."""
    ask(app.client, notifications.END_SILENCE, _scope(node=node, stack=stack, service=service))
    app.note("the silence has ended")
