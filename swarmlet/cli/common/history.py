"""What ``service history`` and ``stack history`` share: ``--diff``, the output, and authors."""

import json
from collections.abc import Callable, Sequence
from typing import Final, Generic, NamedTuple, TypeVar

import click
from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.options import F
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.errors import NoSuchObject, UsageError
from swarmlet.client.typed import decode
from swarmlet.display.changes import author_cells
from swarmlet.model.api.service_history import AuthorReport
from swarmlet.model.json_types import Json

Entry = TypeVar("Entry")

#: The value of ``--diff`` without a version.
_ALL: Final = "all"


def diff_option(entries: str) -> Callable[[F], F]:
    """Return the option ``--diff [VERSION]``. ``entries`` is the plural noun for its help."""
    text = f"Show the changed fields, of all {entries} or of one VERSION."
    return click.option("--diff", is_flag=False, flag_value=_ALL, metavar="[VERSION]", help=text)


class HistoryView(NamedTuple, Generic[Entry]):
    """How a ``history`` command fetches and prints the versions of a service or a stack."""

    noun: str
    columns: Sequence[Column]
    kind: type[Entry]
    #: Returns the entries as they have come, since ``--format json`` prints all their fields.
    fetch: Callable[[App, str], list[Json]]
    row: Callable[[App, Entry], TableRow]
    print_details: Callable[[App, Entry], None]
    #: Ends the advice for an unknown version, after the command.
    hint: str

    def show(self, app: App, name: str | None, diff: str | None) -> tuple[str, list[Entry]]:
        """Print the history of a service or stack; return its name and the printed entries."""
        command = f"swarmlet {self.noun} history"
        if name is None and diff not in (None, _ALL):
            name = diff  # in "--diff web", click takes the name for a version
            diff = _ALL
        if name is None:
            message = f"the name of the {self.noun} is missing"
            raise UsageError(message, advice=f"{command} {self.noun.upper()}")
        entries = [(raw, decode(raw, self.kind)) for raw in self.fetch(app, name)]
        if diff not in (None, _ALL):
            entries = [
                (raw, entry) for raw, entry in entries if self.row(app, entry)["Version"] == diff
            ]
            if not entries:
                message = f"version {diff} of {name} is not in the history"
                raise NoSuchObject(message, advice=f"{command} {name} {self.hint}")
        if app.style == "json":
            for raw, _ in entries:
                app.out(json.dumps(raw))
        elif diff is None:
            print_table(app, self.columns, [self.row(app, entry) for _, entry in entries])
        else:
            for _, entry in entries:
                self.print_details(app, entry)
        return name, [entry for _, entry in entries]


def author_columns(app: App, author: AuthorReport | None) -> dict[str, str]:
    """The table cells that show who made a change.

    Only tables name the person, because scripts compare ``{{.Who}}`` with account names.
    """
    if author is not None and app.style != "table":
        author = replace(author, person="")
    return author_cells(author)


def describe_origin(author: AuthorReport | None) -> str:
    """Describe the author of a change: ``by root from node1 with swarmlet/0.3.0``."""
    parts = zip(("by", "from", "with"), author_cells(author).values(), strict=True)
    return " ".join(f"{word} {text}" for word, text in parts if text)
