"""Finds an object by a user's reference: its identifier, its name, or an identifier's prefix."""

from collections.abc import Callable, Iterable
from typing import TypeVar

from swarmlet.errors import About, InvalidInput, NotFound
from swarmlet.model.objects import Config, Network, Node, Secret, Service, StoreObject, Task
from swarmlet.state.store import StoreView

S = TypeVar("S", bound=StoreObject)


def find_node(view: StoreView, reference: str) -> Node:
    """The node with this identifier, hostname or unique prefix of an identifier."""
    return view.node(reference) or _find("node", view.nodes(), reference, lambda n: n.hostname)


def node_name(view: StoreView, node_id: str) -> str:
    """A node's name for messages: its hostname, or else its identifier."""
    if node := view.node(node_id):
        return node.display_name
    for lost in view.recovery.nodes if view.recovery else ():
        if lost.id == node_id and lost.hostname:
            return f"{lost.hostname} (lost)"  # a new machine may have its name
    return node_id


def older_node_names(view: StoreView) -> list[str]:
    return [node.display_name for node in view.nodes() if node.is_older]


def find_service(view: StoreView, reference: str) -> Service:
    """The service with this identifier, name or unique prefix of an identifier."""
    service = view.service(reference) or view.service_by_name(reference)
    return service or _find("service", view.services(), reference, lambda s: s.spec.name)


def find_secret(view: StoreView, reference: str) -> Secret:
    """The secret with this identifier, name or unique prefix of an identifier."""
    secret = view.secrets.get(reference) or view.secrets.by_name(reference)
    return secret or _find("secret", view.secrets.all(), reference, lambda s: s.spec.name)


def find_config(view: StoreView, reference: str) -> Config:
    """The config with this identifier, name or unique prefix of an identifier."""
    config = view.configs.get(reference) or view.configs.by_name(reference)
    return config or _find("config", view.configs.all(), reference, lambda c: c.spec.name)


def find_network(view: StoreView, reference: str) -> Network | None:
    """The network with this identifier, name or unique prefix of an identifier, or None."""
    return network_by_name(view, reference) or network_by_prefix(view, reference)


def network_by_name(view: StoreView, reference: str) -> Network | None:
    """The network with this full identifier or name."""
    return view.network(reference) or view.network_by_name(reference)


def network_by_prefix(view: StoreView, prefix: str) -> Network | None:
    if not any(prefix and network.id.startswith(prefix) for network in view.networks()):
        return None
    return _find("network", view.networks(), prefix, lambda n: n.spec.name)


def find_task(view: StoreView, reference: str) -> Task:
    """The task with this identifier, full name or unique prefix of an identifier."""
    task = view.task(reference.rpartition(".")[2])  # a task's name ends with its identifier
    if task is not None and reference in {task.id, task.name}:
        return task
    prefixed = [task for task in view.tasks() if task.id.startswith(reference)]
    return _find("task", prefixed, reference, lambda t: t.name)


def _find(kind: str, objects: Iterable[S], reference: str, name: Callable[[S], str]) -> S:
    candidates = list(objects)
    name_matches = [o for o in candidates if reference and name(o) == reference]
    matches = name_matches or [o for o in candidates if reference and o.id.startswith(reference)]
    if not matches:
        raise NotFound(f"{kind} {reference} not found", about=About(kind, (reference,)))
    if len(matches) > 1:
        raise InvalidInput(
            f"{kind} {reference} is ambiguous ({len(matches)} matches found)",
            advice="use the identifier: " + ", ".join(sorted(o.id for o in matches)[:5]),
        )
    return matches[0]
