"""The step of a spec's admission (:mod:`swarmlet.api.routes.admission`) that needs only the state.

The leader takes this step, too, before it rolls back a stack: no request is at hand there.
"""

from swarmlet.control import platforms, runtimes
from swarmlet.control.access import verdict
from swarmlet.control.images import store as images
from swarmlet.control.network_policies import records as network_policies
from swarmlet.control.sidecars import admission as sidecars
from swarmlet.control.sidecars.admission import Planned
from swarmlet.errors import NotAllowed
from swarmlet.model import capabilities, host_access
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.store import StoreView


def check(
    view: StoreView,
    spec: ServiceSpec,
    old: Service | None,
    planned: Planned,
    *,
    needs_node: bool = False,
) -> list[str]:
    """Warnings for a spec that the cluster accepts. Raises SwarmletError for any other.

    With ``needs_node``, a new service may not wait for a node that can run its image.
    """
    _require_privileges_allowed(view, spec)
    sidecars.require_possible(view, spec, old, planned)
    return [
        *images.check_copies(view, spec, old),
        *platforms.check_platform(view, spec, old, required=needs_node),
        *runtimes.check(view, spec, old, required=needs_node),
    ]


def confine(
    view: StoreView, spec: ServiceSpec, old: Service | None, *, by_deployer: bool
) -> ServiceSpec:
    """The spec as it is stored in the stack of a deployer."""
    if by_deployer:
        return verdict.confine(view, spec)
    is_older = not view.supports(capabilities.CONFINEMENT_RECORDS)
    return network_policies.keep_closed_host(view, spec, old) if is_older else spec


def privileges(spec: ServiceSpec) -> list[str]:
    """The labels by which a spec asks for privileges on its hosts."""
    return list(host_access.parse_host_access(spec.template.container.labels).privileged_labels)


def _require_privileges_allowed(view: StoreView, spec: ServiceSpec) -> None:
    labels = privileges(spec)
    if labels and not host_access.is_allowed(view.cluster_labels):
        raise NotAllowed(
            f"service {spec.name} asks for {', '.join(labels)}, which this swarm does not allow; "
            "swarmlet update --allow-privileged allows it to everybody who can create services"
        )
