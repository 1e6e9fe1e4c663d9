"""Command lines of swarmlet that the dashboard runs, and what becomes of their output."""

import sys
from collections.abc import Sequence
from typing import NamedTuple

import click

from swarmlet.cli import hosts
from swarmlet.cli.app import App
from swarmlet.cli.main import cli
from swarmlet.cli.problems import from_click, rewrite_docker_message
from swarmlet.client import DaemonAddress, TlsAddress
from swarmlet.errors import SwarmletError


class CommandResult(NamedTuple):
    """What a command printed; or, if it failed, why."""

    text: str
    ok: bool = True


class _CapturingApp(App):
    """Keeps what commands print. They do as on a pipe: no colours, no questions."""

    def __init__(self, path: DaemonAddress) -> None:
        super().__init__(path)
        self.output: list[str] = []

    def out(self, text: str) -> None:
        self.output.append(text)

    def write_raw(self, data: bytes, *, err: bool = False) -> None:
        del err
        self.output.append(data.decode(errors="replace"))

    def note(self, text: str) -> None:
        """Progress is seen on the screen."""

    def warn(self, text: str) -> None:
        self.output.append(f"warning: {text}")

    def is_terminal(self, *, err: bool = False) -> bool:
        del err
        return False


def run_command(path: DaemonAddress, command: Sequence[str]) -> CommandResult:
    """Run a command in this thread."""
    listener = _CapturingApp(path)
    try:
        cli.main(list(command), prog_name="swarmlet", standalone_mode=False, obj=listener)
    except SwarmletError as error:
        return _error_output(error)
    except click.ClickException as error:
        return _error_output(from_click(error))
    except Exception as error:  # noqa: BLE001 - a defect of one command must not end the dashboard
        return CommandResult(f"swarmlet itself failed: {type(error).__name__}: {error}", ok=False)
    return CommandResult("\n".join(listener.output))


def _error_output(error: SwarmletError) -> CommandResult:
    return CommandResult(
        " · ".join(filter(None, (rewrite_docker_message(error.message), error.advice))), ok=False
    )


def command_argv(path: DaemonAddress, command: Sequence[str]) -> list[str]:
    """The same as a process of its own, for what needs the terminal."""
    host_args = ["-H", hosts.format_host(path)]
    certs = ["--certs", str(path.certs)] if isinstance(path, TlsAddress) else []
    return [sys.executable, "-m", "swarmlet", *host_args, *certs, *command]
