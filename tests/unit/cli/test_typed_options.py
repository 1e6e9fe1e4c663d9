"""Commands declare the values that click passes to them, which the type checker cannot verify."""

import inspect
from types import NoneType, UnionType
from typing import Unpack, get_args, get_origin, get_type_hints

import click
import pytest
from swarmlet.cli.app import App
from swarmlet.cli.common.options import FilterValues

from tests.fakes.command_tree import command, paths


def declared_types(function) -> dict[str, object]:
    """The types of a function's options by name, with those of its ``**options``."""
    hints = get_type_hints(function)
    declared = {}
    for name, parameter in inspect.signature(function).parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            assert get_origin(hints[name]) is Unpack, f"**{name} needs Unpack and a TypedDict"
            declared |= get_type_hints(get_args(hints[name])[0])
        else:
            declared[name] = hints[name]
    return declared


def type_of_one_value(param: click.Parameter) -> type:
    match param.type:
        case click.types.BoolParamType():
            return bool
        case click.types.IntParamType():
            return int
        case click.types.FloatParamType():
            return float
        case click.Path():
            return param.type.type or str
    return str


def passed_types(verb: click.Command) -> dict[str, set[object]]:
    """The types that each value can have, whether its option is given or left out."""
    defaults = verb.make_context(verb.name, [], resilient_parsing=True).params
    params = {param.name: param for param in verb.params if param.expose_value}
    passed = {}
    for name, default in defaults.items():
        param = params.get(name)
        if param is None:  # the generated options, which arrive as one value
            passed[name] = {type(default)}
        elif "--filter" in param.opts and param.callback:
            passed[name] = {FilterValues}
        elif param.multiple or param.nargs == -1:
            passed[name] = {tuple[type_of_one_value(param), ...]}
        elif default is None and not param.required:
            passed[name] = {type_of_one_value(param), NoneType}
        else:
            passed[name] = {type_of_one_value(param)}
    return passed


def alternatives(hint: object) -> set[object]:
    return set(get_args(hint)) if isinstance(hint, UnionType) else {hint}


def decorator_options(function) -> set[str]:
    """The options that a function's decorators keep for themselves, such as ``watch`` of lists."""
    names = set()
    while hasattr(function, "__wrapped__"):
        names.update(inspect.getfullargspec(function).kwonlyargs)
        function = function.__wrapped__
    return names


@pytest.mark.parametrize("path", ["", *(" ".join(path) for path in paths())])
def test_a_command_declares_the_name_and_the_type_of_each_value_that_it_gets(path):
    verb = command(path)
    passed = passed_types(verb)
    if verb.callback is None:
        assert isinstance(verb, click.Group)
        return
    for name in decorator_options(verb.callback):
        del passed[name]
    # One function can serve several commands, of which only some have an option.
    parameters = inspect.signature(verb.callback).parameters
    optional = {name for name, each in parameters.items() if each.default is not each.empty}
    declared = {
        name: alternatives(hint)
        for name, hint in declared_types(verb.callback).items()
        if hint not in (App, click.Context)
        if name in passed or name not in optional
    }
    assert declared == passed
