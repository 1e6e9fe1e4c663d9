"""Finds the access restrictions (guards) that a change of services would loosen.

This is the list of the features that guard a service. Each compares its own labels.
"""

from collections.abc import Iterable, Iterator, Mapping

from swarmlet.model.https.loosening import host_names, loosened_routes
from swarmlet.model.https.names import matching_names
from swarmlet.model.https.options import ALLOW, RATE_LIMIT
from swarmlet.model.https.proxy_trust import AddressGuard, trust_warnings
from swarmlet.model.https.routes import declared_routes
from swarmlet.model.loosening import Loosening
from swarmlet.model.network_policies.decision import address_ranges
from swarmlet.model.network_policies.labels import FROM
from swarmlet.model.network_policies.loosening import (
    is_open_to_all,
    loosened_policy,
    loosened_ports,
)
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import PortConfig, ServiceSpec


def loosened_guards(
    before: Iterable[ServiceSpec], after: Iterable[ServiceSpec], cluster: Iterable[ServiceSpec] = ()
) -> list[Loosening]:
    """The access restrictions that are loosened when the specs ``after`` replace ``before``.

    A service that only one side has is created or removed. ``cluster`` has the services around
    them; those that a side names are ignored there, so it may be read before or after the change.
    """
    old = {spec.name: spec for spec in before}
    new = {spec.name: spec for spec in after}
    others = {spec.name: spec for spec in cluster if spec.name not in old and spec.name not in new}
    found = list(loosened_routes(old, new, list(others.values())))
    for name in sorted(old.keys() & new.keys()):
        found += loosened_ports(old[name], new[name])
        main = main_name(old[name])
        if main and main == main_name(new[name]):
            continue  # a change of its policy is reported for the main service
        earlier = _policy_holder(old[name], others | old)
        found += loosened_policy(name, earlier, _policy_holder(new[name], others | new))
    unique: dict[tuple[str, str], Loosening] = {}
    for each in found:
        unique.setdefault((each.subject, each.guard), each)
    return list(unique.values())


def bypassed_guards(old: ServiceSpec | None, new: ServiceSpec) -> Iterator[str]:
    """Warn of a route's new access restrictions that a published port lets clients bypass."""
    for port in new.ports:
        added = _guards_at(new, port) - (_guards_at(old, port) if old else set())
        if added and is_open_to_all(new, port):
            yield (
                f"port {port.target_port} of {new.name} is also published, where clients pass "
                f"without {', '.join(sorted(added))}; a route needs no published port"
            )


def _guards_at(spec: ServiceSpec, port: PortConfig) -> set[str]:
    routes = (route for route in declared_routes(spec) if ("tcp", route.port) == port.target_key)
    return {guard for route in routes for guard in route.guards}


def loosened_by_settings(
    old: Mapping[str, str], new: Mapping[str, str], cluster: Iterable[ServiceSpec]
) -> Iterator[str]:
    """Warnings for a change of the cluster's labels."""
    return trust_warnings(old, new, [guard for spec in cluster for guard in _address_guards(spec)])


def _address_guards(spec: ServiceSpec) -> Iterator[AddressGuard]:
    by_policy = [str(each) for rule in FROM.get(spec.labels, ()) for each in address_ranges(rule)]
    for route in declared_routes(spec):
        allowed = ALLOW.read(route.labels) or by_policy
        if route.hosts and (allowed or RATE_LIMIT.read(route.labels)):
            yield AddressGuard(route.hosts[0] + route.path, allowed)


def names_at_stake(specs: Iterable[ServiceSpec]) -> set[str]:
    """The host names of these specs' routes, and the wildcards that match them.

    Other services with routes for these names can gain or lose requests by a change.
    """
    return {name for host in host_names(specs) for name in matching_names(host)}


def changes_routes(before: Iterable[ServiceSpec], after: Iterable[ServiceSpec]) -> bool:
    old = {route for spec in before for route in declared_routes(spec)}
    return old != {route for spec in after for route in declared_routes(spec)}


def _policy_holder(spec: ServiceSpec, services: Mapping[str, ServiceSpec]) -> ServiceSpec:
    """The spec whose network policy applies to a service: for a sidecar, its main service's."""
    return services.get(main_name(spec), spec)
