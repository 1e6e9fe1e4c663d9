"""Generates man pages from the ``--help`` texts: one for each command, and ``swarmlet(1)``."""

import inspect
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import click

from swarmlet import __version__
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FOLDER
from swarmlet.cli.errors import CliError
from swarmlet.cli.headings import command_sections, option_sections

#: The exit statuses, which scripts may rely on.
EXIT_STATUSES: Final = (
    ("0", "done"),
    ("1", "failed"),
    ("2", "wrong usage; nothing was sent"),
    ("3", "no such object"),
    ("4", "conflict: the name is taken, or somebody else changed the object"),
    ("5", "too few managers answer"),
    ("6", "the daemon cannot be reached, or cannot answer now"),
    ("7", "not allowed, or not confirmed"),
    ("8", "a file or a spec is wrong"),
    ("9", "accepted, but what runs is not what was asked for; of status: a problem"),
    ("16", "Docker supports this, swarmlet does not; the message says why"),
    ("130", "interrupted"),
    ("143", "ended by SIGTERM"),
)

ENVIRONMENT: Final = (
    ("SWARMLET_HOST", "the daemon to use, like -H"),
    ("SWARMLET_CONTEXT", "the context to use, like --context"),
    ("SWARMLET_CREDENTIAL", "a client's managers and certificate, from client create --credential"),
    ("SWARMLET_CERT_PATH, DOCKER_CERT_PATH", "folder with certificates for tcp://, like --certs"),
    ("XDG_CONFIG_HOME", "contexts are stored in its folder swarmlet (default ~/.config)"),
    ("NO_COLOR, FORCE_COLOR", "never use colours, always use them"),
)

#: A command with its click context, which has the command's full path.
CommandWithContext = tuple[click.Context, click.Command]


def walk_commands(context: click.Context, command: click.Command) -> Iterator[CommandWithContext]:
    """Yield a command and all its subcommands, except hidden ones."""
    yield context, command
    if not isinstance(command, click.Group):
        return
    for name in (item.value for item in command.shell_complete(context, "")):  # as in its --help
        inner = command.get_command(context, name)
        if inner is not None and not inner.hidden:
            settings = {"info_name": name, **inner.context_settings}
            yield from walk_commands(click.Context(inner, context, **settings), inner)


def render_page(context: click.Context, command: click.Command) -> str:
    name = _file(context)
    summary, *paragraphs = inspect.cleandoc(command.help or "").split("\n\n")
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    epilog = (command.epilog or "").replace("\b\n", "").partition("\n")[2]
    lines = [
        f'.TH {name.upper()} 1 "" "swarmlet {__version__}" "swarmlet"',
        *_section("NAME", f"{_text(name)} \\- {_text(' '.join(summary.split()).rstrip('.'))}"),
        *_section("SYNOPSIS", f".B {_text(usage)}"),
        *(_section("DESCRIPTION", "\n.PP\n".join(map(_text, paragraphs))) if paragraphs else ()),
    ]
    for heading, rows in command_sections(context).items():
        linked = [(path, f"{text} (see {name}-{path.replace(' ', '-')}(1))") for path, text in rows]
        lines += _terms(heading.upper(), linked)
    for heading, rows in option_sections(context, command.get_params(context)).items():
        lines += _terms(heading.upper(), rows)
    lines += _section("EXAMPLES", f".EX\n{_text(inspect.cleandoc(epilog))}\n.EE")
    if context.parent is None:
        lines += _terms("EXIT STATUS", EXIT_STATUSES) + _terms("ENVIRONMENT", ENVIRONMENT)
    else:
        lines += _section("SEE ALSO", f".BR {_text(_file(context.parent))} (1)")
    return "\n".join(lines) + "\n"


def _file(context: click.Context) -> str:
    return context.command_path.replace(" ", "-")


def _section(title: str, text: str) -> list[str]:
    return [f".SH {title}", text]


def _terms(title: str, terms: Sequence[tuple[str, str]]) -> list[str]:
    if not terms:
        return []
    lines = [f".SH {title}"]
    for term, description in terms:
        lines += [".TP", f".B {_text(term)}", _text(" ".join(description.split())) or "\\&"]
    return lines


def _text(text: str) -> str:
    """Escape a text for roff."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-")
    escaped = "".join(c if c.isascii() else f"\\[u{ord(c):04X}]" for c in escaped)
    return "\n".join(
        f"\\&{line}" if line[:1] in (".", "'") else line for line in escaped.split("\n")
    )


@click.command(epilog=example("sudo swarmlet man /usr/local/share/man/man1"))
@click.argument("folder", type=FOLDER)
@pass_app
def man(app: App, folder: str) -> None:
    """Write the man pages of all commands into FOLDER."""
    try:
        pages = write_pages(Path(folder))
    except OSError as exc:
        raise CliError(
            f"{folder} cannot be written",
            why=exc.strerror or str(exc),
            advice="choose another folder",
        ) from exc
    for path in pages:
        app.out(str(path))


def write_pages(folder: Path) -> list[Path]:
    """Write all man pages into a folder, and return their paths. Raises OSError."""
    cli = click.get_current_context().find_root().command
    root = click.Context(cli, info_name="swarmlet", **cli.context_settings)
    folder.mkdir(parents=True, exist_ok=True)
    pages = {
        folder / f"{_file(context)}.1": render_page(context, command)
        for context, command in walk_commands(root, cli)
    }
    for path, text in pages.items():
        path.write_text(text, encoding="utf-8")
    return list(pages)
