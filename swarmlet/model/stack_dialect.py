"""Whether a stack is a Compose project, and how advice spells a command for it."""

from collections.abc import Iterable
from typing import Final

from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.specs import ServiceSpec

#: The verbs of ``stack`` that ``compose`` calls otherwise.
_IN_COMPOSE: Final = {"rm": "down"}


def is_compose_project(deployed: Iterable[ServiceSpec]) -> bool:
    """Whether a stack with these services was last read as Compose reads it."""
    specs = list(deployed)
    # A rollback leaves jobs as they are, so their labels may be those of the version it undid.
    witnesses = [spec for spec in specs if not spec.is_job] or specs
    return any(AS_COMPOSE_LABEL in spec.labels for spec in witnesses)


def stack_command(stack: str, deployed: Iterable[ServiceSpec], words: str) -> str:
    """A command such as ``rollback --to 3``, in the dialect in which the stack was deployed.

    It names the project, so that it cannot hit another one in the reader's folder.
    """
    if is_compose_project(deployed):
        return f"swarmlet compose -p {stack} {_IN_COMPOSE.get(words, words)}"
    return f"swarmlet stack {words} {stack}"
