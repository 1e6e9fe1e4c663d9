"""Services that a user has stopped: they have no task until somebody starts them.

The fact lies beside the service, and not in its spec. So a stop changes neither the replicas, nor
what a rollback returns to, nor any history, and an unfinished update goes on after the start.
"""

from swarmlet.model.objects import Service
from swarmlet.model.specs import stack_of
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView


def is_stopped(view: StoreView, service: Service) -> bool:
    """Whether a user has stopped a service, or the main service of a sidecar."""
    if not view.stopped:
        return False
    return (main_of(view, service) or service).id in view.stopped


def waits_for_job(view: StoreView, service: Service) -> bool:
    """Whether a plan has stopped a service for a job, so that the leader will start it again."""
    return bool(view.held_for_jobs) and (main_of(view, service) or service).id in view.held_for_jobs


def is_held(view: StoreView, service: Service) -> bool:
    """Whether a recovery has stopped a service, and nobody has started or stopped it since."""
    recovery = view.recovery
    return recovery is not None and view.stopped.get(service.id) == recovery.began_at


def is_stopped_since_loss(view: StoreView, service: Service) -> bool:
    """Whether a service has yet to start in a recovered cluster, whoever has stopped it."""
    stopped_at = view.stopped.get(service.id)
    return bool(view.recovery and stopped_at is not None and stopped_at <= view.recovery.began_at)


def held_for_job(view: StoreView, stack: str) -> list[Service]:
    """The services that a plan has stopped for a job. A recovery takes them over."""
    services = filter(None, map(view.service, sorted(view.held_for_jobs)))
    return [s for s in services if stack_of(s.spec) == stack and not is_stopped_since_loss(view, s)]


def held_services(view: StoreView) -> list[Service]:
    services = filter(None, map(view.service, view.stopped))
    held = (service for service in services if is_held(view, service))
    return sorted(held, key=lambda service: service.spec.name)
