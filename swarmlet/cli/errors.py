"""The command line's own errors, and the format in which any error is printed."""

import re
from collections.abc import Callable
from typing import ClassVar, Final, TypeVar

import click

from swarmlet.cli.stand_in import failure_status
from swarmlet.cli.tree import FLAGS_WITHOUT_VALUE, NO_OPTIONS
from swarmlet.client.api import RemoteError, is_unknown_route
from swarmlet.errors import UNLOCK, SwarmletError
from swarmlet.runtime import console
from swarmlet.runtime.clock import in_local_zone
from swarmlet.runtime.plain_text import one_line

T = TypeVar("T")


class CliError(SwarmletError):
    """An error that the command line itself detected."""

    code: ClassVar[str] = "failed"


class UsageError(CliError):
    """The command was typed wrongly; nothing was sent."""

    code, exit_status = "usage", 2


class BadValue(CliError):
    code, exit_status = "usage", 2


class UnsupportedCommand(CliError):
    """Docker knows this command; swarmlet does not."""

    code, exit_status = "not-supported", 16


class NoSuchObject(CliError):
    code, exit_status = "not-found", 3


class NotConfirmed(CliError):
    """A dangerous command was not confirmed, or is not allowed here."""

    code, exit_status = "not-confirmed", 7


class InvalidSpec(CliError):
    """A file or a spec is wrong; nothing was changed."""

    code, exit_status = "invalid", 8


class DidNotConverge(CliError):
    """The change was accepted, but what runs is not what was asked for."""

    code, exit_status = "not-converged", 9


class PartialFailure(CliError):
    """Several objects were named and some failed; each has been reported."""


_GRPC: Final = re.compile(r"^rpc error: code = \w+ desc = ")

#: The default advice by error code, for errors that have none of their own.
_ADVICE: Final = {
    "not-found": "check the name against a list, such as swarmlet service ls or swarmlet secret ls",
    "conflict": "check the object, then repeat the command",
    "not-a-manager": "run it on a manager; if this machine is in no cluster: swarmlet init or "
    "swarmlet join",
    "locked": UNLOCK,
    "no-quorum": "start the missing managers; swarmlet node ls shows which are down",
    "invalid": "correct the value and repeat the command; --help shows examples",
    "exists": "choose another name, or update the object that has it",
    "usage": "add --help to the command: it shows the options and an example",
    "internal": "the daemon's log says more (of a service: journalctl -u swarmletd)",
}

#: People type the name from their Compose file. exec and cp look for a container last.
FULL_NAME: Final = "a service's name begins with its stack (shop_web); see swarmlet service ls"


def parse_option(flag: str, parse: Callable[[str], T], text: str) -> T:
    """Parse the value of an option. Raises BadValue, naming the flag, in place of ValueError."""
    try:
        return parse(text)
    except ValueError as exc:
        raise BadValue(f"{flag}: {exc}") from exc


def exit_status_of(error: SwarmletError) -> int:
    own = error.remote_exit_status if isinstance(error, RemoteError) else error.exit_status
    return failure_status(own)


def missing_service_names(error: SwarmletError) -> tuple[str, ...]:
    """The names that an error reports as not found, if they may be of services or tasks."""
    code = error.remote_code if isinstance(error, RemoteError) else error.code
    if code != NoSuchObject.code or error.about is None:
        return ()
    return error.about.names if error.about.kind in ("service", "container", "task") else ()


def render_error(error: SwarmletError, *, color: bool) -> str:
    """Format an error as the lines error, why, now, fix and code, omitting empty ones."""
    code = error.remote_code if isinstance(error, RemoteError) else error.code
    # A usage error with a cause, such as an unreadable file, needs no advice about syntax.
    fix = error.advice or ("" if error.why and code == UsageError.code else _ADVICE.get(code, ""))
    if code == NoSuchObject.code and error.about and error.about.kind in ("service", "container"):
        fix = error.advice or FULL_NAME
    if is_unknown_route(error):
        fix = "if this swarmletd is an older release than the command, upgrade and restart it"
    head = console.style("error:", "red", bold=True) if color else "error:"
    lines = [f" {one_line(rewrite_docker_message(error.message))}"]
    if error.why:
        lines.append(f"  why:  {one_line(error.why)}")
    if error.outcome:
        lines.append(f"  now:  {one_line(error.outcome)}")
    if fix:
        lines.append(f"  fix:  {one_line(fix)}")
    lines.append(f"  code: {code}   exit status {exit_status_of(error)}")
    return console.join(head, in_local_zone("\n".join(lines)))


def from_click(error: "click.ClickException") -> CliError:
    """Convert an exception of click into a CliError with advice."""
    message = error.format_message().rstrip(".")
    message = message[:1].lower() + message[1:]
    if not isinstance(error, click.UsageError):
        return CliError(message)
    command = error.ctx.command_path if error.ctx else "swarmlet"
    fix = f"{command} --help shows the options and an example"
    if command == "swarmlet":
        fix = "swarmlet help lists the commands and options"
    if isinstance(error, click.BadOptionUsage):
        fix = FLAGS_WITHOUT_VALUE.get(error.option_name, fix)
    if isinstance(error, click.NoSuchOption):
        if reason := NO_OPTIONS.get(error.option_name):
            return UnsupportedCommand(
                f"{command} has no {error.option_name}", why=reason, advice=fix
            )
        if error.option_name in ROOT_OPTIONS:
            words = command.partition(" ")[2]
            fix = f"put it before the command: swarmlet {error.option_name} … {words}"
        elif error.possibilities:
            message = f"no such option: {error.option_name}"
            fix = f"did you mean {' or '.join(sorted(error.possibilities))}?   {fix}"
    return UsageError(message, advice=fix)


def rewrite_docker_message(message: str) -> str:
    """Remove the gRPC prefix from an API message, and replace ``docker swarm`` commands in it."""
    message = _GRPC.sub("", message)
    return message.replace("docker swarm ", "swarmlet ")


#: Options that belong to ``swarmlet`` itself, not to its commands.
ROOT_OPTIONS: Final = ("-H", "--host", "--context", "--certs", "--color", "--debug")
