"""What ``service history`` and ``stack history`` share: ``--diff``, the output, and authors."""

import json
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import click

from swarmlet.cli.app import App
from swarmlet.cli.common.options import F
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.errors import NoSuchObject, UsageError
from swarmlet.display.changes import author_cells
from swarmlet.model.json_types import Json

#: The value of ``--diff`` without a version.
_ALL: Final = "all"


def diff_option(entries: str) -> Callable[[F], F]:
    """Return the option ``--diff [VERSION]``. ``entries`` is the plural noun for its help."""
    text = f"Show the changed fields, of all {entries} or of one VERSION."
    return click.option("--diff", is_flag=False, flag_value=_ALL, metavar="[VERSION]", help=text)


class HistoryView(NamedTuple):
    """How a ``history`` command fetches and prints the versions of a service or a stack."""

    noun: str
    columns: Sequence[Column]
    fetch: Callable[[App, str], list[Json]]
    row: Callable[[Json], TableRow]
    print_details: Callable[[App, Json], None]
    #: Ends the advice for an unknown version, after the command.
    hint: str

    def show(self, app: App, name: str | None, diff: str | None) -> tuple[str, int]:
        """Print the history of a service or stack; return its name and the number of entries."""
        command = f"swarmlet {self.noun} history"
        if name is None and diff not in (None, _ALL):
            name = diff  # in "--diff web", click takes the name for a version
            diff = _ALL
        if name is None:
            message = f"the name of the {self.noun} is missing"
            raise UsageError(message, advice=f"{command} {self.noun.upper()}")
        entries = self.fetch(app, name)
        if diff not in (None, _ALL):
            entries = [entry for entry in entries if self.row(entry)["Version"] == diff]
            if not entries:
                message = f"version {diff} of {name} is not in the history"
                raise NoSuchObject(message, advice=f"{command} {name} {self.hint}")
        if app.style == "json":
            for entry in entries:
                app.out(json.dumps(entry))
        elif diff is None:
            if app.style != "table":
                entries = list(map(_without_person, entries))
            print_table(app, self.columns, list(map(self.row, entries)))
        else:
            for entry in entries:
                self.print_details(app, entry)
        return name, len(entries)


def _without_person(entry: Json) -> Json:
    """Scripts compare ``{{.Who}}`` with the name of an account."""
    author = entry.get("Author")
    return entry | {"Author": author | {"Person": ""}} if author else entry


def describe_origin(author: Json) -> str:
    """Describe the author of a change: ``by root from node1 with swarmlet/0.3.0``."""
    parts = zip(("by", "from", "with"), author_cells(author).values(), strict=True)
    return " ".join(f"{word} {text}" for word, text in parts if text)
