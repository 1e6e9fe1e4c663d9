"""Follows ``depends_on`` through the services of the cluster."""

from collections.abc import Iterator

from swarmlet.model.dependencies import dependencies_in, reachable
from swarmlet.model.objects import Service
from swarmlet.model.sidecars import main_name
from swarmlet.state.store import StoreView


def with_all_needed(view: StoreView, first: Service) -> list[str]:
    """The names of a service and of all to which its dependencies and main services lead."""

    def needed_by(name: str) -> Iterator[str]:
        if service := view.service_by_name(name):
            yield from (need.service for need in dependencies_in(service.spec.labels))
            if main := main_name(service.spec):
                yield main

    return reachable([first.spec.name], needed_by)
