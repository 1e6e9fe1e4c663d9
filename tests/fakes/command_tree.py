"""Walks the tree of commands, for the tests that check each of them."""

from collections.abc import Iterator

import click
from swarmlet.cli.main import LazyGroup
from swarmlet.cli.main import cli as root
from swarmlet.cli.tree import ROOT, CommandTree, GroupEntry

#: Commands from other packages, whose own tests cover their help.
ELSEWHERE = ("playground", "daemon")


def paths(tree: CommandTree = ROOT, prefix: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the path of every command, such as ``("service", "ls")``."""
    for name, entry in tree.items():
        if name in ELSEWHERE:
            continue
        yield (*prefix, name)
        if isinstance(entry, GroupEntry):
            yield from paths(entry.verbs, (*prefix, name))


def command(path: str) -> click.Command:
    """Load a command by its path, such as ``service ls``."""
    current: click.Command = root
    for name in path.split():
        assert isinstance(current, LazyGroup)
        inner = current.get_command(click.Context(current), name)
        assert inner is not None, f"there is no {path}"
        current = inner
    return current


def flags_of(path: str) -> list[str]:
    options = [param for param in command(path).params if isinstance(param, click.Option)]
    return [max(option.opts, key=len) for option in options]


LISTS = [" ".join(path) for path in paths() if path[-1] in ("ls", "ps", "services")]

#: The arguments that some list commands need.
OF = {"service ps": ["shop_web"], "stack ps": ["shop"], "stack services": ["shop"]}
