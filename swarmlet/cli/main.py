"""``swarmlet``: the entry point, its global options, lazy groups, and the handling of errors.

Data goes to stdout, everything else to stderr. A failure prints a few lines and sets an exit status
(:mod:`swarmlet.cli.errors`), never a traceback; ``--debug`` shows the chain of causes.
"""

import contextlib
import errno
import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any, Final, TypedDict, Unpack

import click
from click.shell_completion import CompletionItem

from swarmlet import __version__
from swarmlet.cli.app import App, example, wants_color
from swarmlet.cli.common.options import CONTEXT, FOLDER, OpenChoiceType
from swarmlet.cli.contexts import ConnectionFlags
from swarmlet.cli.errors import (
    CliError,
    NotConfirmed,
    UnsupportedCommand,
    UsageError,
    exit_status_of,
    from_click,
    render_error,
)
from swarmlet.cli.group_help import GROUP_EXAMPLES, GROUP_NOTES
from swarmlet.cli.headings import command_sections, option_sections, write_sections
from swarmlet.cli.interruption import Terminated
from swarmlet.cli.spelling import respell
from swarmlet.cli.stand_in import note_refusal
from swarmlet.cli.tree import (
    ALIASES,
    COMPLETING,
    CONNECT_WHILE_LOADING,
    CORE,
    NOT_SUPPORTED,
    ROOT,
    CommandTree,
    GroupEntry,
)
from swarmlet.client.dial import ASKPASS
from swarmlet.errors import SwarmletError
from swarmlet.runtime import console

# --- lazy groups --------------------------------------------------------------------------------


class LazyGroup(click.Group):
    """A click group that imports a command only when it runs, which keeps the start fast."""

    def __init__(self, *, tree: CommandTree, prefix: str = "", **attrs: Any) -> None:  # noqa: ANN401
        super().__init__(**attrs)
        self.tree = tree
        self.prefix = prefix

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the subcommands, in the order in which they are declared."""
        return list(self.tree)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Load a command. An unsupported Docker command gets a stub that explains why."""
        if cmd_name not in self.tree and ALIASES.get(cmd_name) in self.tree and self.prefix:
            cmd_name = ALIASES[cmd_name]
        entry = self.tree.get(cmd_name)
        if isinstance(entry, GroupEntry):
            kind = _ComposeGroup if cmd_name == "compose" else LazyGroup
            return kind(
                name=cmd_name,
                tree=entry.verbs,
                prefix=cmd_name,
                help=f"{entry.help}.\n\n{GROUP_NOTES.get(cmd_name, '')}".rstrip(),
                epilog=example(*GROUP_EXAMPLES[cmd_name]),
                hidden=entry.hidden,
                params=list(_load(entry.options).params) if entry.options else [],
            )
        if entry is not None:
            return _load(entry.target)
        path = f"{self.prefix} {cmd_name}".strip()
        reason = NOT_SUPPORTED.get(path)
        return None if reason is None else _unsupported_command(path, reason)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that was typed. Raises UsageError with those that may be meant."""
        name = args[0]
        will_run = not ctx.resilient_parsing and set(args).isdisjoint(ctx.help_option_names)
        if will_run and f"{self.prefix} {name}" in CONNECT_WHILE_LOADING:
            ctx.ensure_object(App).begin_connecting()
        if not name.startswith("-") and self.get_command(ctx, name) is None:
            raise UsageError(
                f"there is no command {ctx.command_path} {name}",
                advice=_advise(self.prefix.split(), args),
            )
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> "list[CompletionItem]":
        """Complete the group's commands and options, without loading the commands."""
        completions = [
            CompletionItem(name, help=entry.help)
            for name, entry in self.tree.items()
            if name.startswith(incomplete) and not entry.hidden
        ]
        return [*completions, *click.Command.shell_complete(self, ctx, incomplete)]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands of the help, without importing them, and only then the options."""
        write_sections(formatter, command_sections(ctx))
        write_sections(formatter, option_sections(ctx, self.get_params(ctx)))


class _ComposeGroup(LazyGroup):
    """Reads its command line as Docker Compose does."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Without arguments, show the help and succeed: that is how scripts look for Compose."""
        return super().parse_args(ctx, respell(self, args) if args else ["--help"])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that was typed, and give it its arguments in click's spelling."""
        name, command, rest = super().resolve_command(ctx, args)
        return name, command, respell(command, rest) if command else rest


def _load(target: str) -> click.Command:
    module, _, attribute = target.partition(":")
    command: click.Command = getattr(importlib.import_module(module), attribute)
    return command


def _advise(group: Sequence[str], words: Sequence[str]) -> str:
    from swarmlet.cli import hints  # noqa: PLC0415 - only an unknown command needs it

    return hints.advise(group, words)


def _unsupported_command(path: str, reason: str) -> click.Command:
    def refuse(args: tuple[str, ...]) -> None:
        *group, name = path.split()
        advice = _advise(group, [name, *args])
        raise UnsupportedCommand(f"swarmlet {path} is not supported", why=reason, advice=advice)

    return click.Command(
        path.rpartition(" ")[2],
        callback=refuse,
        params=[click.Argument(["args"], nargs=-1, type=click.UNPROCESSED)],
        context_settings={"ignore_unknown_options": True, "help_option_names": []},
        hidden=True,
    )


# --- entry point --------------------------------------------------------------------------------

INTERRUPTED: Final = 130
TERMINATED: Final = 143

#: The error numbers of a write to a full or failing disk.
_WRITE_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO})


class _OutputOptions(TypedDict):
    color: str
    style: str
    quiet: bool


def _root(
    *,
    debug: bool,
    show_version: bool,
    host: str,
    certs: str,
    context_name: str,
    **options: Unpack[_OutputOptions],
) -> None:
    context = click.get_current_context()
    if show_version:
        console.echo(f"swarmlet {__version__}")
        context.exit()
    del debug  # run() reads it: it must work for errors in the options too
    app = context.ensure_object(App)
    app.configure(flags=ConnectionFlags(host, certs, context_name), **options)
    context.call_on_close(app.close)
    if context.invoked_subcommand is None:
        console.echo(context.get_help())
        context.exit(0)


class _Root(LazyGroup):
    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write only the core commands, so that the help fits one screen."""
        write_sections(formatter, {CORE: command_sections(ctx)[CORE]})
        formatter.write_paragraph()
        formatter.write_text("swarmlet help lists all commands and options.")
        formatter.write_text("swarmlet COMMAND --help explains one command.")

    def invoke(self, ctx: click.Context) -> object:
        """Run the command. A closed pipe (``| head``) gives exit status 0, not click's 1."""
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            discard_stdout()
            ctx.exit(0)
        except SwarmletError as error:
            from swarmlet.cli.common import targets  # noqa: PLC0415 - only a failure needs it

            app = ctx.ensure_object(App)
            targets.advise_full_names(app, error)
            error.message = app.concealed(error.message)
            error.why = app.concealed(error.why)
            error.advice = app.concealed(error.advice)
            raise


cli: Final = _Root(
    tree=ROOT,
    name="swarmlet",
    callback=_root,
    invoke_without_command=True,
    help="Run your Compose files on a cluster, with HTTPS, backups and failover.",
    epilog=example(*GROUP_EXAMPLES["swarmlet"]),
    context_settings={"help_option_names": ["-h", "--help"]},
    params=[
        click.Option(
            ["-H", "--host"],
            default="",
            metavar="HOST",
            type=OpenChoiceType("unix://", "tcp://", "ssh://"),
            help="The daemon to use: unix://PATH, tcp://HOST:2376 or ssh://USER@HOST "
            "(SWARMLET_HOST).",
        ),
        click.Option(
            ["--context", "context_name"],
            default="",
            metavar="NAME",
            type=CONTEXT,
            help="The context to use, see swarmlet context (SWARMLET_CONTEXT).",
        ),
        click.Option(
            ["--certs"],
            default="",
            metavar="DIR",
            type=FOLDER,
            help="Folder with ca.pem, cert.pem and key.pem for tcp:// "
            "(SWARMLET_CERT_PATH, DOCKER_CERT_PATH).",
        ),
        click.Option(
            ["--format", "style"],
            default="",
            metavar="FORMAT",
            type=OpenChoiceType("table", "json"),
            help="table, json (one object on each line) or a template such as '{{.Name}}'.",
        ),
        click.Option(
            ["--color"],
            type=click.Choice(["auto", "always", "never"]),
            default="auto",
            show_default=True,
            help="When to use colours. NO_COLOR and TERM=dumb are respected.",
        ),
        click.Option(["--debug"], is_flag=True, help="Show all causes of an error."),
        click.Option(["-q", "--quiet"], is_flag=True, help="Do not show progress and hints."),
        click.Option(
            ["--version", "show_version"], is_flag=True, help="Show the version and exit."
        ),
    ],
)


def main(argv: Sequence[str] | None = None) -> None:
    if COMPLETING in os.environ:
        from swarmlet.cli import shells  # noqa: PLC0415 - only a tab needs it

        os.environ[ASKPASS] = "never"  # or a tab could open a window that asks for a password
        shells.print_completions(cli, os.environ[COMPLETING])
        sys.exit(0)
    args = list(sys.argv[1:] if argv is None else argv)
    status = run(args)
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        discard_stdout()
    except OSError as error:
        status = _report_write_error(error, args)
    sys.exit(status)


def run(args: Sequence[str], *, app: App | None = None) -> int:
    """Run one command line, print any error, and return the exit status."""
    try:
        result = cli.main(list(args), prog_name="swarmlet", standalone_mode=False, obj=app)
    except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - never a traceback
        return report_error(error, args)
    return result if isinstance(result, int) else 0


def report_error(error: Exception | KeyboardInterrupt, args: Sequence[str]) -> int:
    """Print the error that ended a command, and return the exit status."""
    debug = "--debug" in args
    if isinstance(error, click.exceptions.Exit):
        return error.exit_code
    if isinstance(error, KeyboardInterrupt | click.Abort):
        console.echo("interrupted", err=True)
        interruption = error.__cause__ if isinstance(error, click.Abort) else error
        return TERMINATED if isinstance(interruption, Terminated) else INTERRUPTED
    if isinstance(error, click.ClickException):
        error = from_click(error)
    if isinstance(error, SwarmletError):
        return _fail(error, args, debug=debug)
    if isinstance(error, OSError) and error.errno in _WRITE_ERRORS:
        return _report_write_error(error, args)
    return _crash(error, args, debug=debug)


def _fail(error: SwarmletError, args: Sequence[str], *, debug: bool) -> int:
    if isinstance(error, NotConfirmed | UnsupportedCommand):
        reason = "; ".join(filter(None, (error.message, error.why, error.advice)))
        note_refusal(f"docker compose: {reason}")
    color = wants_color(_color_choice(args), terminal=sys.stderr.isatty())
    with contextlib.suppress(OSError):  # the exit status still reports the failure
        console.echo(render_error(error, color=color), err=True)
        cause = error.__cause__ if debug else None
        while cause is not None:
            console.echo(f"  caused by: {type(cause).__name__}: {cause}", err=True)
            cause = cause.__cause__ or cause.__context__
    return exit_status_of(error)


def _report_write_error(error: OSError, args: Sequence[str]) -> int:
    """Report a full or failing disk as an ordinary error, not as a crash."""
    if error.filename is None:
        discard_stdout()
    target = error.filename or "the output"
    cli_error = CliError(
        f"{target} cannot be written: {error.strerror or error}",
        why="the command itself may have succeeded",
        advice="free space for the output, and check the result before you repeat the command",
    )
    return _fail(cli_error, args, debug=False)


def _crash(error: Exception, args: Sequence[str], *, debug: bool) -> int:
    """Report an unexpected exception, and write its traceback to a file that the message names."""
    import tempfile  # noqa: PLC0415 - only a crash needs it
    import traceback  # noqa: PLC0415 - only a crash needs it

    text = "".join(traceback.format_exception(error))
    try:
        with tempfile.NamedTemporaryFile(
            "w", prefix="swarmlet-crash-", suffix=".log", delete=False
        ) as log:
            log.write(f"swarmlet {' '.join(_redact(args))}\n{text}")
        advice = f"please report it with the file {log.name}"
    except OSError:
        advice = "please report it with the output of swarmlet --debug …"
    if debug:
        console.echo(text, err=True)
    cli_error = CliError(
        f"swarmlet itself failed: {type(error).__name__}: {error}",
        why="this is a bug in swarmlet, not a mistake of yours",
        advice=advice,
    )
    return _fail(cli_error, args, debug=False)


def _redact(args: Sequence[str]) -> list[str]:
    """Remove join tokens from the arguments, because the crash log may be shared."""
    return ["SWMTKN-…" if "SWMTKN-" in arg else arg for arg in args]


def _color_choice(args: Sequence[str]) -> str:
    for choice in ("always", "never"):
        if f"--color={choice}" in args or (
            "--color" in args[:-1] and args[args.index("--color") + 1] == choice
        ):
            return choice
    return "auto"


def discard_stdout() -> None:
    """Redirect stdout to /dev/null, so that the interpreter's last flush cannot fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
