"""Resolves the names of services and stacks on a command line to services."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_services
from swarmlet.cli.errors import NoSuchObject, UsageError, missing_service_names
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.paths import name_some

SERVICE: Final = "service"
STACK: Final = "stack"
EITHER: Final = (SERVICE, STACK)

#: The verbs that ``swarmlet task`` has too.
_TASK_VERBS: Final = ("logs", "restart")


class NamedServices(NamedTuple):
    """A service, or a stack with all its services."""

    kind: str
    name: str
    services: Sequence[ApiService]


def find_targets(
    app: App, names: Sequence[str], verb: str, kinds: Sequence[str] = EITHER
) -> list[NamedServices]:
    """Resolve all names before any is acted on. Raises NoSuchObject or UsageError."""
    listed = list_services(app)
    targets = []
    for name in dict.fromkeys(names):
        matches = [target for target in _meanings(name, listed) if target.kind in kinds]
        if not matches:
            message = f"there is no {' or '.join(kinds)} {name}"
            raise NoSuchObject(message, advice=_advice(name, listed, verb, kinds))
        if len(matches) > 1:
            # A guess could stop a whole stack for somebody who meant one service.
            raise UsageError(
                f"{name} is the name of a service and of a stack",
                advice=f"swarmlet service {verb} {name}, or swarmlet stack {verb} {name}",
            )
        targets += matches
    return targets


def services_of(targets: Sequence[NamedServices]) -> list[ApiService]:
    """The services of all targets, each once."""
    by_id = {service.id: service for target in targets for service in target.services}
    return list(by_id.values())


def _meanings(name: str, listed: Sequence[ApiService]) -> list[NamedServices]:
    meanings = []
    named = [service for service in listed if service.spec.name == name]
    # A shorter beginning is not enough: "db" may by chance begin the ID of any service.
    if not named and len(name) >= SHORT_ID:
        named = [service for service in listed if service.id.startswith(name)]
    if len(named) == 1:
        meanings.append(NamedServices(SERVICE, named[0].spec.name, named))
    members = [service for service in listed if service.spec.labels.get(STACK_LABEL) == name]
    if members:
        meanings.append(NamedServices(STACK, name, members))
    return meanings


def _advice(name: str, listed: Sequence[ApiService], verb: str, kinds: Sequence[str]) -> str:
    """What a user may have meant by a name that was not found."""
    for other in _meanings(name, listed):
        return f"it is a {other.kind}: swarmlet {other.kind} {verb} {name}"
    if advice := _name_in_full([name], listed):
        return advice
    full_names = [service.spec.name for service in listed]
    if verb in _TASK_VERBS and name.partition(".")[0] in full_names:
        return f"for one task: swarmlet task {verb} {name}"
    lists = " and ".join(f"swarmlet {kind} ls" for kind in kinds)
    if verb == "logs":
        return f"see {lists}; service logs and stack logs also find those that were removed"
    return f"see {lists}"


def advise_full_names(app: App, error: SwarmletError) -> None:
    """Let an error about a missing ``db`` name the services that a stack file calls so."""
    if names := missing_service_names(error):
        with suppress(SwarmletError):  # the first error matters, and has general advice
            error.advice = _name_in_full(names, list_services(app)) or error.advice


def _name_in_full(names: Sequence[str], listed: Sequence[ApiService]) -> str:
    """The advice for names such as ``db`` or ``db.1``; "" if no stack has such a service."""
    endings = tuple(f"_{name.partition('.')[0]}" for name in names)
    in_stacks = [service.spec.name for service in listed if service.spec.name.endswith(endings)]
    if not in_stacks:
        return ""
    return f"a service's name begins with its stack: {name_some(in_stacks)}"
