"""The page of all commands, from their ``--help`` texts."""

import inspect
from collections.abc import Iterator, Mapping

import click
from scripts.reference_pages.markdown import Undescribed, code, prose, table
from swarmlet.cli.headings import command_sections, option_sections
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
    summaries = {pair[0].command_path: _paragraphs(*pair)[0] for pair in commands}
    for context, command in commands:
        yield f"## {context.command_path}"
        yield from _description(context, command)
        yield from _index(context, summaries)
        yield from _options(context, command)
        if examples := (command.epilog or "").replace("\b\n", "").partition("\n")[2]:
            yield f"```sh\n{inspect.cleandoc(examples)}\n```"
    yield "## Exit status"
    yield table(("status", "meaning"), EXIT_STATUSES)


def _paragraphs(context: click.Context, command: click.Command) -> list[str]:
    if not command.help:
        raise Undescribed(f"{context.command_path} needs a docstring")
    return inspect.cleandoc(command.help).split("\n\n")


def _index(context: click.Context, summaries: Mapping[str, str]) -> Iterator[str]:
    sections = command_sections(context)
    for heading, rows in sections.items():
        if len(sections) > 1:
            yield f"**{heading}**"
        links = []
        for name, _ in rows:
            path = f"{context.command_path} {name}"
            links.append((f"[{name}](#{path.replace(' ', '-')})", prose(summaries[path])))
        yield table(("command", "meaning"), links)


def _description(context: click.Context, command: click.Command) -> Iterator[str]:
    yield code(" ".join([context.command_path, *command.collect_usage_pieces(context)]))
    for paragraph in _paragraphs(context, command):
        if paragraph.startswith("\b\n"):  # click's mark for text that keeps its lines
            yield f"```text\n{paragraph[2:]}\n```"
        else:
            yield prose(paragraph)


def _options(context: click.Context, command: click.Command) -> Iterator[str]:
    sections = option_sections(context, command.params)
    for heading, rows in sections.items():
        for option, meaning in rows:
            if not meaning:
                raise Undescribed(f"{option} of {context.command_path} needs a help text")
        if len(sections) > 1:
            yield f"**{heading}**"
        yield table(("option", "meaning"), ((code(name), prose(text)) for name, text in rows))
