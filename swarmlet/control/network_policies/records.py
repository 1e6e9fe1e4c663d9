"""Network policies in the cluster's state: their records, and what users learn about them."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model import capabilities
from swarmlet.model.access.grants import OPEN_HOST
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.forwarding import NetworkPolicy, PublishedPort, ServiceRecord
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.network_policies.groups import had_closed_host, host_problem
from swarmlet.model.network_policies.labels import (
    FROM,
    HOST,
    MODE,
    TO,
    PolicyPeer,
    PolicyRule,
    closes_host,
    has_policy,
    needs_address,
    unenforceable,
    with_closed_host,
)
from swarmlet.model.objects import Service
from swarmlet.model.paths import name_some
from swarmlet.model.sidecars import is_sidecar, main_name
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.model.stack_dialect import service_command
from swarmlet.state.access import enforced_spec, grants_of, has_deployer
from swarmlet.state.lookup import older_node_names
from swarmlet.state.sidecars import main_of, sidecars_of
from swarmlet.state.stacks.deployments import latest
from swarmlet.state.store import StoreView

_ADVICE: Final = "upgrade swarmlet on all nodes, or remove those that will not return"


def named_service(view: StoreView, labels: Mapping[str, str], name: str) -> str:
    """The full name of a service in a policy. A service of the policy's own stack comes first."""
    stack = labels.get(STACK_LABEL, "")
    own = f"{stack}_{name}" if stack else name
    service = _find_named(view, labels, name)
    if service is None:
        return name if name.startswith(f"{stack}_") else own
    return main_name(service.spec) or service.spec.name  # a sidecar has its main task's addresses


def _find_named(view: StoreView, labels: Mapping[str, str], name: str) -> Service | None:
    stack = labels.get(STACK_LABEL)
    own = view.service_by_name(f"{stack}_{name}") if stack else None
    return own or view.service_by_name(name)


def policy_of(view: StoreView, labels: Mapping[str, str]) -> NetworkPolicy | None:
    """The policy in a service's labels. A malformed list, of an older release, allows nothing."""
    if not has_policy(labels):
        return None

    def resolved(rules: tuple[PolicyRule, ...]) -> tuple[PolicyRule, ...]:
        return tuple(
            rule._replace(name=named_service(view, labels, rule.name))
            if rule.peer is PolicyPeer.SERVICE
            else rule
            for rule in rules
        )

    return NetworkPolicy(
        sources=resolved(FROM.get(labels, ())) if FROM.name in labels else None,
        destinations=resolved(TO.get(labels, ())) if TO.name in labels else None,
        counts_only=MODE.read(labels) == "count",
        closes_host=closes_host(labels),
    )


def is_guarded(view: StoreView, service: Service) -> bool:
    """Whether a service has a network policy, from its labels or because it is confined."""
    return has_policy(enforced_spec(view, service).labels)


def policy_record(view: StoreView, ident: str) -> ServiceRecord | None:
    """The parts of a service's record that all nodes need for policies; None if there are none.

    A removed service keeps its policy until its tasks have ended.
    """
    if (service := view.service(ident)) is None:
        policy = policy_of(view, view.removed_labels(ident) or {})
        tasks = (task for task in view.tasks_of_service(ident) if not task.status.state.ended)
        task = next(tasks, None) if policy else None
        return ServiceRecord(id=ident, name=task.service_name, policy=policy) if task else None
    policy = policy_of(view, enforced_spec(view, service).labels)
    host_ports = tuple(
        PublishedPort(*port.key, port.target_port)
        for port in service.ports
        if port.publish_mode == "host" and port.published_port
    )
    if policy or (host_ports and any(is_guarded(view, s) for s in view.services())):
        return ServiceRecord(id=ident, name=service.spec.name, policy=policy, host_ports=host_ports)
    return None


class PolicyDependants:
    """Finds the services whose :func:`policy_record` may change with other services."""

    def __init__(self) -> None:
        #: The name of each service's main service; "" if it is no sidecar.
        self._mains: dict[str, str] = {}
        self._with_policy: set[str] = set()
        self._with_names: set[str] = set()

    def update(self, view: StoreView, changed: Iterable[str]) -> set[str]:
        """Note the changed services; return the IDs of those whose records may have changed."""
        had_policies = bool(self._with_policy)
        dependants = set[str]()
        for ident in changed:
            service = view.service(ident)
            labels = enforced_spec(view, service).labels if service else {}
            self._with_policy.discard(ident)
            self._with_names.discard(ident)
            if has_policy(labels):
                self._with_policy.add(ident)
            if FROM.name in labels or TO.name in labels:
                self._with_names.add(ident)
            # A short name means another service when one is created or removed, and the name of a
            # sidecar must not go on admitting a main service that it has left.
            before = self._mains.pop(ident, None)
            if service is not None:
                self._mains[ident] = main_name(service.spec)
            if before != self._mains.get(ident):
                dependants = self._with_names
        if had_policies != bool(self._with_policy):
            return dependants | {service.id for service in view.services() if service.ports}
        return dependants


def keep_closed_host(view: StoreView, spec: ServiceSpec, old: Service | None) -> ServiceSpec:
    """An admin's spec for a deployer's stack with ``policy.host=closed``, unless it is open now.

    The stack file lacks that label, so an admin's deployment of it would open the host.
    """
    stack = stack_of(spec)
    is_open = old is not None and not closes_host(old.spec.labels)
    if is_open or not has_deployer(view, stack):
        return spec
    return spec if grants_of(view, stack).of(OPEN_HOST) else with_closed_host(spec)


def require_enforceable(view: StoreView, spec: ServiceSpec, old: ServiceSpec | None) -> None:
    """Raise FailedPrecondition for a new or changed policy while a node has an older release."""
    before = old.labels if old else {}
    changed = [
        label.name
        for label in (FROM, TO, MODE, HOST)
        if label.name in spec.labels and spec.labels[label.name] != before.get(label.name)
    ]
    if not changed or not has_policy(spec.labels):
        return
    if not view.supports(capabilities.NETWORK_POLICIES):
        reason = "a manager with an older release of swarmlet cannot enforce a policy"
    elif older := older_node_names(view):
        reason = f"nodes with an older release cannot enforce a policy: {name_some(older)}"
    else:
        return
    raise FailedPrecondition(f"{changed[0]}: {reason}", advice=_ADVICE)


def require_closed_group(view: StoreView, spec: ServiceSpec, old: ServiceSpec | None) -> None:
    """Raise InvalidInput if a sidecar's closed host would not hold, whichever is written first.

    A label that is stored already blocks no update. :func:`gaps` reports it.
    """
    service = Service(id="", spec=spec)
    if main := main_of(view, service):
        reason = host_problem(spec.labels, enforced_spec(view, main).labels)
        if reason and not had_closed_host(spec, old):
            raise InvalidInput(f"Labels.{HOST.name}: {reason}")
    stack = stack_of(spec)
    will_be_closed = has_deployer(view, stack) and not grants_of(view, stack).of(OPEN_HOST)
    if old is None and not will_be_closed:
        for sidecar in sidecars_of(view, service):
            if reason := host_problem(sidecar.spec.labels, spec.labels):
                raise InvalidInput(f"{HOST.name} of {sidecar.spec.name}: {reason}")


def warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warnings about rules that match nothing, and about nodes that cannot enforce them.

    ``view`` has only what the caller sees.
    """
    if stored := view.service_by_name(spec.name):
        needs_enforcing = is_guarded(view, stored)  # a confined service has a policy without labels
    else:
        needs_enforcing = has_policy(spec.labels)
    if needs_enforcing:
        yield from _older_release_gaps(view, spec.name)

    # A stack's services are written one by one. Each first deployment would warn of those that
    # come later.
    expected = {spec.name}
    deployment = latest(view, stack_of(spec))
    if deployment is not None and deployment.state is DeploymentState.APPLYING:
        expected.update(deployment.services)
    if stored and main_name(spec) not in expected:
        yield from _sidecar_gaps(view, main_of(view, stored) or stored)
    yield from _rules_for_groups(view, spec.labels)

    for label in (FROM, TO):
        rules = label.get(spec.labels, ())
        for name in dict.fromkeys(r.name for r in rules if r.peer is PolicyPeer.SERVICE):
            full = named_service(view, spec.labels, name)
            other = view.service_by_name(full)
            if other is None and full not in expected:
                yield f"{label.name}: service {full} is not found; its rule applies once it exists"
            elif other is not None and label is FROM and _connects_from_outside(other):
                yield (
                    f"{label.name}: service {full} is in no overlay network, so its tasks count "
                    "as clients from outside; give it a network"
                )


def _rules_for_groups(view: StoreView, labels: Mapping[str, str]) -> Iterator[str]:
    """Warn of policy rules that name a sidecar, and so also allow its main service."""
    for label in (FROM, TO):
        names = (rule.name for rule in label.get(labels, ()) if rule.peer is PolicyPeer.SERVICE)
        for name in dict.fromkeys(names):
            service = _find_named(view, labels, name)
            if service and is_sidecar(service.spec):
                yield (
                    f"{label.name}: {name} is a sidecar, so its rule allows "
                    f"{main_name(service.spec)} with all its sidecars"
                )


def _sidecar_gaps(view: StoreView, main: Service) -> Iterator[str]:
    """Yield a warning for each sidecar whose ``policy.host`` has no effect."""
    for sidecar in sidecars_of(view, main):
        labels = enforced_spec(view, main).labels
        start = f"{HOST.name} of {sidecar.spec.name} has no effect"
        if reason := host_problem(enforced_spec(view, sidecar).labels, labels):
            yield f"{start}: {reason}"
        elif HOST.read(sidecar.spec.labels) == "open" and closes_host(labels):
            yield f"{start}: a sidecar shares the policy of {main.spec.name}"


def _connects_from_outside(service: Service) -> bool:
    """Whether a service's tasks are refused even by a policy that names the service.

    Rules match overlay addresses only. Tasks in the host's network need no rule: they count as
    programs of the nodes.
    """
    return not service.attachments and not service.spec.is_in_host_network


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about a service's policy, and about where it does not hold."""
    service = main_of(view, service) or service  # a sidecar is in its network namespace
    if is_sidecar(service.spec):
        return  # its main service is missing, and its own labels decide nothing
    labels = enforced_spec(view, service).labels
    suffix = " (only counted, not enforced)" if MODE.read(labels) == "count" else ""
    for label, noun in ((FROM, "clients"), (TO, "destinations")):
        if label.name in labels:
            yield f"{noun}: {', '.join(map(str, label.get(labels, ()))) or 'none'}{suffix}"
    if closes_host(labels):
        yield "the nodes and the metadata address are closed"
    yield from _rules_for_groups(view, labels)
    yield from gaps(view, service)


def gaps(view: StoreView, service: Service) -> Iterator[str]:
    """Where a service's policy does not hold yet."""
    yield from _sidecar_gaps(view, service)
    spec = enforced_spec(view, service)
    if not has_policy(spec.labels):
        return
    name = spec.name
    tasks = view.active_tasks(service.id)
    # Releases before 0.3 stored these labels unchecked.
    yield from (f"{label} of {name}: {reason}" for label, reason in unenforceable(spec))
    count = sum(not task.attachments for task in tasks) if needs_address(spec) else 0
    if count:
        yield (
            f"the policy does not hold for {count} of the tasks of {name}, which are in no overlay "
            f"network, until an update replaces them ({service_command(spec, 'update --force')})"
        )
    yield from _older_release_gaps(view, name)


def _older_release_gaps(view: StoreView, name: str) -> Iterator[str]:
    if not view.supports(capabilities.NETWORK_POLICIES):
        yield f"a manager runs an older release, so the policy may not hold; {_ADVICE}"
    elif older := older_node_names(view):
        yield (
            f"nodes with an older release ({name_some(older)}) enforce no policy and get no new "
            f"tasks of {name}; {_ADVICE}"
        )
