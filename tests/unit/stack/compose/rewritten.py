"""Rewrites the text of a Compose file, as ``--as-compose`` does."""

from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest
from swarmlet.cli.stacks.compose_facts import local_facts, with_memory
from swarmlet.model.json_types import Json
from swarmlet.stack.compose.rewrite import require_well_formed, rewrite_project
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.plan import Stack, validate_stack
from swarmlet.stack.problems import StackError
from swarmlet.stack.project import load_project


class Rewritten(NamedTuple):
    """``tree`` is the ordinary stack file as plain data, and ``printed`` its text."""

    tree: Json
    printed: str
    stack: Stack
    decisions: list[str]

    @property
    def warnings(self) -> list[str]:
        return [f"{warning.path}: {warning.message}" for warning in self.stack.warnings]

    def spec(self, name: str) -> Json:
        return next(spec for spec in self.stack.services if spec["Name"] == f"shop_{name}")


def rewritten(folder: Path, text: str, *, paths=None, environ=None, **facts) -> Rewritten:
    """Rewrite the stack ``shop``, and check that what is printed gives the same services."""
    file = folder / "compose.yml"
    file.write_text(text)
    project = load_project([str(file)], environ or {}, name="shop")
    require_well_formed(project)
    known = local_facts(project, "shop")
    given = replace(known.paths, **(paths or {}))
    known = replace(known, paths=with_memory(given, project, given.remembered), **facts)
    project, decisions = rewrite_project(project, known)
    stack = validate_stack(project, "shop")
    printed = dump_stack(project.root)
    file.write_text(printed)
    again = validate_stack(load_project([str(file)], {}, name="shop"), "shop")
    file.write_text(text)
    assert again.services == stack.services
    return Rewritten(project.root.to_builtins(), printed, stack, decisions)


def refusals(folder: Path, text: str, **facts) -> list[str]:
    """The errors of a Compose file, each as ``LINE: PATH: MESSAGE``."""
    with pytest.raises(StackError) as caught:
        rewritten(folder, text, **facts)
    return [f"{p.mark.line + 1}: {p.path}: {p.message}" for p in caught.value.problems]
