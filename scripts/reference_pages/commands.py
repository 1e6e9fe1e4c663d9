"""The page of all commands, from their ``--help`` texts."""

import inspect
from collections.abc import Iterator

import click
from scripts.reference_pages.markdown import Undescribed, code, prose, table
from swarmlet.cli.main import cli
from swarmlet.cli.system.man import EXIT_STATUSES, walk_commands


def page() -> Iterator[str]:
    root = click.Context(cli, info_name="swarmlet", **cli.context_settings)
    commands = sorted(walk_commands(root, cli), key=lambda pair: pair[0].command_path.split())
    yield "# Commands"
    yield (
        "`swarmlet COMMAND --help` and the man pages have the same texts. "
        "[Command line](../cli.md) explains contexts and output for programs."
    )
    for context, command in commands:
        children = [pair for pair in commands if pair[0].parent is context]
        yield f"## {context.command_path}"
        yield from _description(context, command)
        if children:
            yield table(("command", "meaning"), (_index_row(*child) for child in children))
        yield from _options(context, command)
        if examples := (command.epilog or "").replace("\b\n", "").partition("\n")[2]:
            yield f"```sh\n{inspect.cleandoc(examples)}\n```"
    yield "## Exit status"
    yield table(("status", "meaning"), EXIT_STATUSES)


def _paragraphs(context: click.Context, command: click.Command) -> list[str]:
    if not command.help:
        raise Undescribed(f"{context.command_path} needs a docstring")
    return inspect.cleandoc(command.help).split("\n\n")


def _index_row(context: click.Context, command: click.Command) -> tuple[str, str]:
    link = f"[{context.info_name}](#{context.command_path.replace(' ', '-')})"
    return link, prose(_paragraphs(context, command)[0])


def _description(context: click.Context, command: click.Command) -> Iterator[str]:
    yield code(" ".join([context.command_path, *command.collect_usage_pieces(context)]))
    for paragraph in _paragraphs(context, command):
        if paragraph.startswith("\b\n"):  # click's mark for text that keeps its lines
            yield f"```text\n{paragraph[2:]}\n```"
        else:
            yield prose(paragraph)


def _options(context: click.Context, command: click.Command) -> Iterator[str]:
    options = (param for param in command.params if isinstance(param, click.Option))
    records = [record for option in options if (record := option.get_help_record(context))]
    for option, meaning in records:
        if not meaning:
            raise Undescribed(f"{option} of {context.command_path} needs a help text")
    if records:
        yield table(("option", "meaning"), ((code(name), prose(text)) for name, text in records))
