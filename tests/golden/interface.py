"""Lists the public interface of a swarmlet version: ``python -P interface.py PAGES...``.

It describes the package on PYTHONPATH, so it must run with the code of every release. ``PAGES`` are
the folders of the releases whose README.md and docs/ decide which Python names count.
"""

import ast
import importlib
import inspect
import json
import re
import sys
from collections.abc import Iterator
from functools import reduce
from importlib.machinery import SourceFileLoader
from operator import getitem
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

import click
import swarmlet
from swarmlet.cli import tree
from swarmlet.cli.main import cli
from swarmlet.config import DaemonConfig
from swarmlet.errors import SwarmletError
from swarmlet.obs import metrics

PACKAGE = Path(swarmlet.__file__).parent

LABEL = re.compile(r"(swarmlet|swarm\.cronjob|com\.docker)(\.[a-z][a-z0-9_-]*)+")
VARIABLE = re.compile(r"SWARMLET_[A-Z_]+")
PYTHON_BLOCK = re.compile(r"^```python\n(.*?)^```", re.DOTALL | re.MULTILINE)

#: Separates a command or a function from one of its required parameters.
REQUIRES = " requires "


def modules() -> dict[str, ModuleType]:
    paths = (path.relative_to(PACKAGE.parent).with_suffix("") for path in PACKAGE.rglob("*.py"))
    names = (".".join(path.parts).removesuffix(".__init__") for path in paths)
    return {name: importlib.import_module(name) for name in names if not name.endswith("__main__")}


def commands(command: click.Command, path: str) -> Iterator[str]:
    """List a command and its subcommands, with their options, defaults and arguments."""
    yield path
    arguments = [param for param in command.params if isinstance(param, click.Argument)]
    for param in command.params:
        if isinstance(param, click.Option):
            names = [*param.opts, *param.secondary_opts]
            form = ["" if param.is_flag or param.count else " VALUE"]
            form += [" repeated"] if param.multiple else []
            if param.default and isinstance(param.default, str | int | float):
                form.append(f" is {param.default} by default")
        else:
            names = [f"argument {arguments.index(param) + 1}"]
            form = ["", " repeated"] if param.nargs == -1 else [""]
        form += [f" {choice}" for choice in getattr(param.type, "choices", ())]
        yield from (f"{path} {name}{suffix}" for name in names for suffix in form)
        if param.required:
            yield f"{path}{REQUIRES}{max(names, key=len)}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        names = command.list_commands(context)
        for name in {*names, *(alias for alias, verb in tree.ALIASES.items() if verb in names)}:
            if child := command.get_command(context, name):
                yield from commands(child, f"{path} {name}")


def exit_statuses(error: type[SwarmletError]) -> Iterator[str]:
    if isinstance(error.code, str):
        yield f"{error.code}: exit status {error.exit_status}"
        yield f"{error.code}: HTTP status {error.http_status}"
    for subclass in error.__subclasses__():
        yield from exit_statuses(subclass)


def routes(loaded: dict[str, ModuleType]) -> Iterator[str]:
    features = getattr(loaded.get("swarmlet.features.all"), "FEATURES", ())
    found = [route for feature in features for route in feature.routes]
    for name, module in loaded.items():
        if name.startswith(("swarmlet.api.", "swarmlet.features.")):
            found += getattr(module, "ROUTES", ())
    for route in found:
        yield re.sub(r"\{\w+\}", "{}", f"{route.method} /{'/'.join(route.pattern)}")


def stack_keys(schema: Any, root: Any, path: str) -> Iterator[str]:
    """The keys that a stack file may have, with or without an effect, and their fixed values."""
    if not isinstance(schema, dict):
        return
    if "$ref" in schema:
        target = reduce(getitem, schema["$ref"].split("/")[1:], root)
        yield from stack_keys(target, root, path)
    # Every optional key may be empty, whatever values it lists.
    yield from (f"{path}: {value}" for value in schema.get("enum", ()) if value != "")
    yield from (f"{path}.{key}" for key in schema.get("x-unused", ()))
    for key, child in schema.get("properties", {}).items():
        yield f"{path}.{key}"
        yield from stack_keys(child, root, f"{path}.{key}")
    yield from stack_keys(schema.get("additionalProperties"), root, f"{path}.*")
    for child in (schema.get("items"), *schema.get("anyOf", ()), *schema.get("oneOf", ())):
        yield from stack_keys(child, root, path)


def texts() -> set[str]:
    """All string literals of the package, from its bytecode."""
    found = set[str]()
    constants = [SourceFileLoader("", str(path)).get_code("") for path in PACKAGE.rglob("*.py")]
    while constants:
        constant = constants.pop()
        if isinstance(constant, str):
            found.add(constant)
        elif isinstance(constant, CodeType | tuple | frozenset):
            constants += getattr(constant, "co_consts", constant)
    return found


def labels(loaded: dict[str, ModuleType], literals: set[str]) -> Iterator[str]:
    """The label names in string literals of the source, and the declared labels."""
    yield from (text for text in literals if LABEL.fullmatch(text) and text not in loaded)
    declared = getattr(loaded.get("swarmlet.model.service_labels"), "LABELS", ())
    yield from (f"{name} of a service" for name in declared)
    groups = getattr(loaded.get("swarmlet.model.service_labels"), "GROUPS", ())
    yield from (label.name for group in groups for label in group.labels)


def problem_kinds(loaded: dict[str, ModuleType]) -> Iterator[str]:
    for module in loaded.values():
        yield from (kind.value for kind in vars(module).get("ProblemKind", ()))


def metric_names(loaded: dict[str, ModuleType]) -> Iterator[str]:
    for metric in [value for module in loaded.values() for value in vars(module).values()]:
        if isinstance(metric, metrics.Metric):
            yield metric.name
            yield from (f"{metric.name}{{{label}}}" for label in metric.labels)


def python_names(pages: Path, loaded: dict[str, ModuleType]) -> Iterator[str]:
    """The names that the docs' Python examples import or call, with their parameters."""
    for page in (pages / "README.md", *(pages / "docs").rglob("*.md")):
        nodes = list(ast.walk(ast.parse("\n".join(PYTHON_BLOCK.findall(page.read_text())))))
        attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
        for node in nodes:
            if isinstance(node, ast.ImportFrom) and node.module in loaded:
                for name in (alias.name for alias in node.names):
                    if hasattr(loaded[node.module], name):
                        value = getattr(loaded[node.module], name)
                        yield from _callables(value, f"{node.module}.{name}", attributes)


def _callables(value: Any, path: str, attributes: set[str]) -> Iterator[str]:
    """List a class or function with its parameters, and those ``attributes`` that it offers."""
    yield path
    if not callable(value):
        return
    signature = inspect.signature(value)
    for position, param in enumerate(signature.parameters.values()):
        is_variadic = param.kind in {param.VAR_POSITIONAL, param.VAR_KEYWORD}
        if is_variadic:
            yield f"{path}({param.kind.description})"
            continue
        if param.kind is not param.POSITIONAL_ONLY:
            yield f"{path}({param.name}=)"
        if param.kind is not param.KEYWORD_ONLY:
            yield f"{path}({param.name} at {position})"
        if param.default is param.empty:
            yield f"{path}{REQUIRES}{param.name}"
    result = value if inspect.isclass(value) else signature.return_annotation
    if inspect.isclass(result) and result.__module__.startswith("swarmlet."):
        for name in attributes.intersection(dir(result)):
            yield from _callables(getattr(result, name), f"{path}.{name}", attributes - {name})


def describe(folders: list[Path]) -> dict[str, list[str]]:
    loaded, literals = modules(), texts()
    schema = json.loads((PACKAGE / "stack/schema.json").read_text())
    parts = {
        "commands": commands(cli, "swarmlet"),
        "exit statuses": exit_statuses(SwarmletError),
        "routes": routes(loaded),
        "stack-file keys": stack_keys(schema, schema, ""),
        "labels": labels(loaded, literals),
        "kinds of problems": problem_kinds(loaded),
        "settings": [*DaemonConfig.__struct_fields__, *filter(VARIABLE.fullmatch, literals)],
        "metrics": metric_names(loaded),
        "Python names": (name for pages in folders for name in python_names(pages, loaded)),
    }
    return {"package": [str(PACKAGE)]} | {part: sorted({*names}) for part, names in parts.items()}


if __name__ == "__main__":
    json.dump(describe(list(map(Path, sys.argv[1:]))), sys.stdout)
