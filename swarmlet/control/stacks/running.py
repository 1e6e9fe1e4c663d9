"""Reads what a stack runs from the cluster's state, for the planner."""

from swarmlet.model.objects import Service
from swarmlet.model.specs import stack_of
from swarmlet.model.stack_planning.running import RunningService, RunningStack
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView


def running_stack(view: StoreView, stack: str) -> RunningStack:
    members = {}
    neighbours = []
    for service in view.services():
        if stack_of(service.spec) == stack:
            members[service.spec.name] = _running(view, service)
        elif service.spec.ports or view.routes.of(service.id):
            neighbours.append(_running(view, service))
    return RunningStack(members, neighbours)


def _running(view: StoreView, service: Service) -> RunningService:
    routes = view.routes.of(service.id)
    return RunningService(service.spec, service.ports, routes, is_stopped(view, service))
