"""Finds the variables that have a value in a running service, and none in a command. Pure."""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.model.origins import Origin
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.inputs import VariableGap
from swarmlet.stack.problems import Lack


class Running(NamedTuple):
    """A deployed service, and what the cluster has recorded of its last deployment."""

    spec: ServiceSpec
    #: None if Docker's client, or a release before 0.6, has deployed it.
    origin: Origin | None

    @property
    def variables(self) -> Collection[str]:
        """The variables that had a value. Without a record, only its containers can tell."""
        if self.origin is not None:
            return self.origin.variables
        return [key for key, value in environment_of(self.spec).items() if value]

    @property
    def env_files(self) -> list[str]:
        """The files that its variables were read from."""
        names = self.origin.variables if self.origin else ()
        # swarmlet 0.6 has also recorded the keys of a .env, which may have dots.
        keys = environment_of(self.spec)
        return [name for name in names if not _is_variable(name) and name not in keys]


def recorded_name(env_file: str) -> str:
    """The name of an env file among an origin's variables, where it must not pass for one."""
    return f"./{env_file}" if _is_variable(env_file) else env_file


def _is_variable(name: str) -> bool:
    return re.fullmatch(r"\w+", name) is not None


def environment_of(spec: ServiceSpec) -> dict[str, str]:
    pairs = (pair.partition("=") for pair in spec.task_template.container.env)
    return {key: value for key, _, value in pairs}


def lost_values(
    gaps: Sequence[VariableGap],
    running: Running,
    new: ServiceSpec,
    history: Callable[[], Sequence[HistoryEntry]],
) -> Iterator[VariableGap]:
    """The gaps in a service's ``new`` settings at which the running ones have a value."""
    before = environment_of(running.spec)
    after = environment_of(new)
    for gap in gaps:
        if gap.variable not in running.variables:
            # The value may have come from a variable of another name, or from the file itself.
            if gap.lack is Lack.REQUIRED and before.get(gap.key) and after.get(gap.key) == "":
                yield gap
            continue
        # Docker's client keeps no record, and may have taken the value away already.
        if gap.key in before:
            has_value = before[gap.key] not in {"", after.get(gap.key)}
        else:
            has_value = running.origin is not None and is_as_recorded(new.name, history())
        if has_value:
            yield gap


def is_as_recorded(service: str, history: Sequence[HistoryEntry]) -> bool:
    """Whether a service's version is from a command that records its variables."""
    for entry in history:
        if any(step.service == service for step in entry.changes):
            return entry.origin is not None
    return True
