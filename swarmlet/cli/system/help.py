"""``swarmlet help``: all commands and options, of which ``swarmlet --help`` shows the core."""

import click

from swarmlet.cli.app import example
from swarmlet.cli.headings import command_sections, option_sections, write_sections
from swarmlet.runtime import console


@click.command("help", epilog=example("swarmlet help", "swarmlet help compose up"))
@click.argument("words", metavar="[COMMAND]...", nargs=-1)
@click.pass_context
def help_(context: click.Context, words: tuple[str, ...]) -> None:
    """List all commands and the global options, or explain one command."""
    root = context.find_root()
    if not words:
        console.echo(_list_all(root))
        return
    found = _find_command(root, words)
    found.command.parse_args(found, ["--help"])  # prints the help, and exits
    found.command.invoke(found)  # only an unsupported command has no help: it says why


def _list_all(root: click.Context) -> str:
    formatter = root.make_formatter()
    root.command.format_usage(root, formatter)
    write_sections(formatter, command_sections(root))
    write_sections(formatter, option_sections(root, root.command.get_params(root)))
    return formatter.getvalue().rstrip()


def _find_command(context: click.Context, words: tuple[str, ...]) -> click.Context:
    """The context of the command that the words begin with. Raises UsageError if there is none."""
    for word in words:
        if not isinstance(context.command, click.Group):
            break
        # With --help, a command does not connect to the cluster while it loads.
        name, command, _ = context.command.resolve_command(context, [word, "--help"])
        if command is not None:
            context = click.Context(command, context, name, **command.context_settings)
    return context
