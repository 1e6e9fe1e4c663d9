"""Finds the guards in Python source, and rewrites it to report them or to do without one."""

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

#: The folders of swarmlet/ whose code decides about users' data or rights.
FOLDERS: Final = (
    *("agent/volumes", "control/volumes", "features/volumes"),
    *("control/cluster_backups", "features/cluster_backups"),
    *("control/recovery", "features/recovery", "control/stacks", "features/stacks"),
    *("api/access", "control/access", "features/access", "security"),
)


class Guard(NamedTuple):
    """An ``if`` that ends in ``raise``. Its name outlasts changes elsewhere in the file."""

    path: str
    line: int
    name: str


def find_guards(checkout: Path) -> list[Guard]:
    files = sorted(file for at in FOLDERS for file in (checkout / "swarmlet" / at).rglob("*.py"))
    return [
        guard
        for file in files
        for guard, _ in _guards_in(ast.parse(file.read_text()), str(file.relative_to(checkout)))
    ]


def without(source: str, guard: Guard) -> str:
    """The source with a guard that never refuses. Its condition is still evaluated."""
    tree = ast.parse(source)
    statement = dict(_guards_in(tree, guard.path))[guard]
    statement.test = ast.BoolOp(ast.And(), [statement.test, ast.Constant(value=False)])
    return ast.unparse(tree)


def reporting(source: str, path: str, reporter: str) -> str:
    """The source with guards that pass their names to ``report`` in the module ``reporter``."""
    tree = ast.parse(source)
    for guard, statement in list(_guards_in(tree, path)):
        statement.body[:0] = ast.parse(f"__import__({reporter!r}).report({guard.name!r})").body
    return ast.unparse(tree)


def _guards_in(node: ast.AST, path: str, scope: str = "") -> Iterator[tuple[Guard, ast.If]]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        scope = f"{scope}.{node.name}".lstrip(".")
    if isinstance(node, ast.If) and isinstance(node.body[-1], ast.Raise):
        yield Guard(path, node.lineno, f"{path} {scope}: if {ast.unparse(node.test)}"), node
    for child in ast.iter_child_nodes(node):
        yield from _guards_in(child, path, scope)
