"""Warns of nodes that do not enforce a service's allow list of client addresses."""

from collections.abc import Iterator

from swarmlet.model import capabilities
from swarmlet.model.allowed_clients import ALLOW
from swarmlet.model.objects import Service
from swarmlet.model.paths import name_some
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.lookup import older_node_names
from swarmlet.state.store import StoreView


def warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warnings about older nodes, where a port is open to all clients despite the allow label."""
    if ALLOW.name not in spec.labels or not spec.ports:
        return
    if not view.supports(capabilities.ALLOWED_CLIENTS):
        yield (
            f"{ALLOW.name}: a manager runs an older release, so the ports may be open to all "
            "clients on every node; upgrade swarmlet on all nodes"
        )
        return
    if older := older_node_names(view):
        yield (
            f"{ALLOW.name}: the ports are open to all clients on nodes with an older release "
            f"({name_some(older)}); upgrade swarmlet there"
        )


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about allowed clients, and about nodes that ignore the limit."""
    if service.ports and ALLOW.read(service.spec.labels):
        yield f"published ports are limited to {service.spec.labels[ALLOW.name]}"
    yield from warnings(view, service.spec)
