"""-"""

import json
from typing import Any

from swarmlet.cli.app import App

Json = Any


def print_object(app: App, value: Json, style: str) -> None:
    """One object as JSON on one line, or through a template."""
    if style == "json":
        app.out(json.dumps(value))
        return
    from swarmlet.cli import template

    app.out(template.parse_template(style).render(value))


def print_objects(app: App, values: list[Json], style: str) -> None:
    """What ``inspect`` prints: a JSON array, or one line for each object."""
    if style and style != "table":
        for value in values:
            print_object(app, value, style)
    else:
        app.out(json.dumps(values, indent=4, ensure_ascii=False))
