"""Refuses a plan whose services cannot all get addresses, before it changes any."""

from collections import Counter
from collections.abc import Iterable
from ipaddress import IPv4Network

from swarmlet.errors import FailedPrecondition
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.model.stack_plans import PlanStep, StepAction
from swarmlet.runtime.clock import Instant
from swarmlet.state.ipam import REST, AddressPool
from swarmlet.state.store import StoreView


def require_addresses(
    view: StoreView, steps: Iterable[PlanStep], now: Instant, coming: Iterable[NetworkSpec] = ()
) -> None:
    """Raise FailedPrecondition if a plan adds more to a network than that has room for.

    Only what is added counts, so a full network blocks no update of the services in it. The
    ``coming`` networks are yet to be created.
    """
    sizes = {spec.name: _size_of(view, spec) for spec in coming}
    added = Counter[str]()
    for step in steps:
        old = view.service_by_name(step.service)
        new = decode_spec(step.spec)
        if new is not None:
            added.update(_addresses_of(view, new, runs=step.action is StepAction.RUN))
        if old is not None and (new is not None or step.action is StepAction.REMOVE):
            added.subtract(_addresses_of(view, old.spec, runs=old.id not in view.stopped))
    for name, count in sorted(added.items()):
        free = sizes.get(name)
        if network := view.network_by_name(name):
            # The addresses of a stack that was just removed are free again in a moment.
            free = view.free_addresses(network.id, Instant(now + REST))
        if free is not None and count > free:
            raise FailedPrecondition(
                f"the services and their replicas need {count} further addresses in network "
                f"{name}, which has {free} free; nothing was changed",
                advice="spread them over several networks, or use one with a larger subnet",
            )


def _size_of(view: StoreView, network: NetworkSpec) -> int | None:
    """How many addresses a new network will offer; None if its creation will be refused."""
    asked = network.addresses
    subnet = asked.subnet or f"0.0.0.0/{view.cluster.subnet_size if view.cluster else 24}"
    try:
        gateway = asked.gateway or str(IPv4Network(subnet)[1])
        reserved = (gateway, *asked.auxiliary_addresses.values())
        return AddressPool(subnet, asked.ip_range, reserved).unowned
    except (ValueError, IndexError):
        return None


def _addresses_of(view: StoreView, spec: ServiceSpec, *, runs: bool) -> dict[str, int]:
    """The least number of addresses that a service holds in each of its networks, by name."""
    if is_sidecar(spec):
        return {}  # it has those of its main service
    count = spec.replicas if runs else 0
    if not spec.is_dnsrr:
        count += 1
    needed = {}
    for attachment in spec.effective_networks:
        network = view.network(attachment.target)
        needed[network.spec.name if network else attachment.target] = count
    return needed
