"""Translates the spellings of options that Compose reads, and click does not. Pure."""

from collections.abc import Sequence
from typing import Final

import click

_BOOLEANS: Final = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}


def respell(command: click.Command, args: Sequence[str]) -> list[str]:
    """The arguments of a command without ``--flag=false``, ``--flag=true`` and ``-f=FILE``."""
    options = {
        name: option
        for option in command.params
        if isinstance(option, click.Option)
        for name in (*option.opts, *option.secondary_opts)
    }
    is_mixed = command.context_settings.get(
        "allow_interspersed_args", command.allow_interspersed_args
    )
    words: list[str] = []
    rest = list(args)
    # What follows the service of run and exec belongs to the user's own program.
    while rest and rest[0] != "--" and (is_mixed or rest[0].startswith("-")):
        word = rest.pop(0)
        name, equals, value = word.partition("=")
        option = options.get(name)
        if option is None:
            words.append(word)
        elif option.is_flag:
            words += _flag(option, name, value) if equals else [word]
        elif equals:
            words += (name, value)
        else:
            words += (name, *rest[:1])
            del rest[:1]
    return words + rest


def _flag(option: click.Option, name: str, value: str) -> list[str]:
    is_on = _BOOLEANS.get(value.lower())
    if is_on is None:
        return [f"{name}={value}"]  # click reports it
    if is_on:
        return [name]
    opposites = option.secondary_opts if name in option.opts else option.opts
    return opposites[:1]
