"""The values of options that are generated from a table, such as one option for each label.

A command cannot declare such options by name. It gets them together, as its ``generated``.
"""

from dataclasses import dataclass, field

import click

OptionValue = str | tuple[str, ...] | bool


@dataclass(frozen=True)
class GeneratedValues:
    """The values of the generated options that the user gave, by flag, such as ``--env-add``."""

    texts: dict[str, str] = field(default_factory=dict)
    #: The values of options that can be repeated.
    lists: dict[str, tuple[str, ...]] = field(default_factory=dict)
    switches: dict[str, bool] = field(default_factory=dict)

    @property
    def by_flag(self) -> dict[str, OptionValue]:
        """The values of all given options, whether texts, lists or switches, by their flags."""
        return {**self.texts, **self.lists, **self.switches}


def as_generated(option: click.Option) -> click.Option:
    """Make an option without a default put its value into the command's ``generated``."""
    option.expose_value = False
    option.callback = _collect
    return option


def _collect(context: click.Context, option: click.Parameter, value: OptionValue | None) -> None:
    values: GeneratedValues = context.params.setdefault("generated", GeneratedValues())
    flag = max(option.opts, key=len)
    if isinstance(value, bool):
        values.switches[flag] = value
    elif isinstance(value, str):
        values.texts[flag] = value
    elif value:
        values.lists[flag] = value
