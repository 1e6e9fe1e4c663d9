"""Prints the changed fields of a service spec, with their values."""

import json
from collections.abc import Iterable

from swarmlet.cli.app import App
from swarmlet.model.spec_diff import FieldDiff
from swarmlet.runtime.plain_text import one_line


def show_fields(app: App, changed: Iterable[FieldDiff]) -> None:
    for difference in changed:
        app.out(one_line(f"  {difference.path}"))
        for sign, value, colour in (
            ("-", difference.before, "red"),
            ("+", difference.after, "green"),
        ):
            if value is not None:
                text = json.dumps(value, ensure_ascii=False)
                app.out(app.colorize(f"    {sign} {text}", colour))
