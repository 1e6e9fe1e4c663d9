"""Whether a stack is a Compose project, and how advice spells a command for it."""

from collections.abc import Iterable
from typing import Final

from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.specs import ServiceSpec

#: The verbs of ``stack`` that ``compose`` calls otherwise.
_IN_COMPOSE: Final = {"rm": "down", "services": "ps"}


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


def change_advice(spec: ServiceSpec, options: str, keys: str) -> str:
    """How to change a service: by ``options`` of ``service update``, or by ``keys`` in its file.

    The next ``up`` of a Compose project would undo a change by hand.
    """
    if is_compose_project([spec]):
        return f"set {keys} for {spec.name} in its Compose file, then: swarmlet compose up -d"
    return f"swarmlet service update {options} {spec.name}"
