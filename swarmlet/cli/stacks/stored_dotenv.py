"""Lets a command read the ``.env`` that the cluster keeps for a stack, in place of its own."""

import os
import tempfile
from contextlib import suppress
from pathlib import Path

import click

from swarmlet.cli.app import App
from swarmlet.model.api.plan_routes import StackTurns
from swarmlet.model.origins import dotenv_config
from swarmlet.stack.load import Locator
from swarmlet.stack.problems import Diagnostics, StackError
from swarmlet.stack.variables import DOTENV, parse_dotenv, stored_text


def stored_variables(stack: str, turns: StackTurns | None) -> dict[str, str]:
    """The variables of the ``.env`` that the cluster keeps for a stack, if it does."""
    if turns is not None and turns.dotenv is not None:
        with suppress(StackError):  # the reader of the project reports that
            source, text = stored_text(dotenv_config(stack), turns.dotenv)
            lines = parse_dotenv(source, text, os.environ, Diagnostics(), defaults={})
            return {line.name: line.value or "" for line in lines}
    return {}


def dotenv_locator(app: App, stack: str, turns: StackTurns | None, *folders: str) -> Locator:
    """A function that redirects a project's ``.env`` to a temporary copy of the cluster's.

    A local file does not win: it may have a developer's settings, or a key that was replaced.
    """
    if turns is None or turns.dotenv is None:
        return str
    app.private_variables = stored_variables(stack, turns)
    private = click.get_current_context().with_resource(tempfile.TemporaryDirectory())
    copy = Path(private, dotenv_config(stack))  # messages call it by this name
    copy.write_bytes(turns.dotenv)
    copy.chmod(0o644)  # a container that mounts it gets this mode
    replaced = {os.path.normpath(Path(folder, DOTENV)) for folder in folders}

    def locate(path: str) -> str:
        return str(copy) if os.path.normpath(Path(path).absolute()) in replaced else path

    return locate
