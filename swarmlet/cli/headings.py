"""Sorts commands and options under headings, for ``--help``, the man pages and the reference."""

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import click

from swarmlet.cli.tree import COMMAND_HEADINGS, entry_at

#: The names below each heading, in their order. A ``*`` stands for any text.
Headings = Mapping[str, Sequence[str]]

#: A command or an option as the help spells it, and what it does.
HelpRow = tuple[str, str]


class CommandWithHeadings(click.Command):
    """A command with so many options that its help sorts them under headings."""

    def __init__(self, *, headings: Headings, **attrs: Any) -> None:  # noqa: ANN401 - click's
        super().__init__(**attrs)
        self.headings = headings

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        write_sections(formatter, option_sections(ctx, self.get_params(ctx)))


def write_sections(formatter: click.HelpFormatter, sections: Mapping[str, list[HelpRow]]) -> None:
    for heading, rows in sections.items():
        with formatter.section(heading):
            formatter.write_dl(rows)


def command_sections(context: click.Context) -> dict[str, list[HelpRow]]:
    """The commands of a group by heading, without importing them."""
    # Completion offers the commands that are not hidden, each with its line of help.
    offered = context.command.shell_complete(context, "")
    rows = {item.value: (item.value, item.help or "") for item in offered}
    if context.parent is not None:
        return _arrange(rows, {}, rest="Commands")
    for paths in COMMAND_HEADINGS.values():
        for path in paths:
            if entry := entry_at(path):
                rows[path] = (path, entry.help)
    return _arrange(rows, COMMAND_HEADINGS, rest="Other commands")


def option_sections(
    context: click.Context, params: Sequence[click.Parameter]
) -> dict[str, list[HelpRow]]:
    """The options among the parameters of a command, by heading."""
    rows = {}
    for param in params:
        if isinstance(param, click.Option) and (row := param.get_help_record(context)):
            rows[max(param.opts, key=len)] = row
    if isinstance(context.command, CommandWithHeadings):
        return _arrange(rows, context.command.headings, rest="Other options")
    return _arrange(rows, {}, rest="Options")


def _arrange(
    rows: Mapping[str, HelpRow], headings: Headings, *, rest: str
) -> dict[str, list[HelpRow]]:
    """Put each row under the first heading that has its name, or else under ``rest``."""
    unplaced = dict(rows)
    sections: dict[str, list[HelpRow]] = {}
    for heading, patterns in {**headings, rest: ("*",)}.items():
        for pattern in patterns:
            for name in [name for name in unplaced if fnmatchcase(name, pattern)]:
                sections.setdefault(heading, []).append(unplaced.pop(name))
    return sections
