"""Stores the grants of stacks, and marks the services that they confine."""

from collections.abc import Iterable

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.grants import ALIAS, CPUS, MEMORY, NO_GRANTS, OPEN_HOST, StackGrants
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.constraints import node_matches
from swarmlet.model.forwarding import Attachment
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.network_policies.labels import with_closed_host
from swarmlet.model.objects import THE_CLUSTER, Service, Task
from swarmlet.model.placement import AFFINITY_LABELS
from swarmlet.model.specs import Role, ServiceSpec, stack_of
from swarmlet.runtime.clock import Instant
from swarmlet.state import claims, formats
from swarmlet.state.commands import STALE, Outcome, PutGrants, PutService, Refusal
from swarmlet.state.lookup import network_by_name
from swarmlet.state.store import Store, StoreView, applies


def own_grants(view: StoreView, selector: str) -> StackGrants:
    """What is stored for a stack or a pattern, without the grants of wider patterns."""
    return view.grants.get(selector, NO_GRANTS)


def granting_patterns(view: StoreView, selector: str) -> list[str]:
    """The wider patterns from which a stack or a pattern gets grants or a quota."""
    patterns = stack_patterns.wider_patterns(selector) if view.grants else ()
    return [pattern for pattern in patterns if own_grants(view, pattern).values]


def grants_of(view: StoreView, stack: str) -> StackGrants:
    """A stack's own grants with those of its patterns. The version changes with any of them."""
    grants = own_grants(view, stack)
    for pattern in granting_patterns(view, stack):
        shared = view.grants[pattern]
        values = dict(grants.values)
        for kind, granted in shared.values.items():
            values[kind] = tuple(sorted({*values.get(kind, ()), *granted}))
        grants = replace(grants, values=values, version=max(grants.version, shared.version))
    return grants


def selected_services(view: StoreView, selector: str) -> list[Service]:
    """The services of a stack, or of all stacks that match a pattern."""
    return [s for s in view.services() if stack_patterns.matches(selector, stack_of(s.spec))]


def has_deployer(view: StoreView, stack: str) -> bool:
    clients = view.cluster.api_clients if view.cluster else ()
    deployers = (client for client in clients if client.role is ClientRole.DEPLOYER)
    return any(stack_patterns.any_matches(client.stacks, stack) for client in deployers)


def is_by_deployer(view: StoreView, spec: ServiceSpec) -> bool:
    return spec.name in own_grants(view, stack_of(spec)).confined


def enforced_spec(view: StoreView, service: Service) -> ServiceSpec:
    """A service's spec as network policies see it: with a closed host, if it is confined."""
    grants = grants_of(view, stack_of(service.spec))
    is_closed = service.id in view.confined and not grants.of(OPEN_HOST)
    return with_closed_host(service.spec) if is_closed else service.spec


def short_names(spec: ServiceSpec) -> set[str]:
    """The names that lack the stack's prefix: the service's own, and those in its affinities."""
    prefix = f"{stack_of(spec)}_"
    partners = (name for label in AFFINITY_LABELS for name in label.get(spec.labels, ()))
    return {n for n in (spec.name.removeprefix(prefix), *partners) if not n.startswith(prefix)}


def _is_shared(view: StoreView, spec: ServiceSpec, target: str) -> bool:
    network = network_by_name(view, target)
    return network is not None and network.spec.labels.get(STACK_LABEL) != stack_of(spec)


def lost_aliases(view: StoreView, spec: ServiceSpec, target: str, names: Iterable[str]) -> set[str]:
    """The short ``names`` that must not resolve in ``target``: a shared network needs a grant."""
    grants = grants_of(view, stack_of(spec))
    return {n for n in names if _is_shared(view, spec, target) and not grants.allows(ALIAS, n)}


def enforced_attachments(view: StoreView, owner: Service | Task) -> tuple[Attachment, ...]:
    """The networks of a service or a task, with the aliases that resolve there.

    A confined task searches its stack's networks first, so another stack's ``db`` cannot win.
    """
    service = view.service(owner.service_id) if isinstance(owner, Task) else owner
    if service is None:
        return tuple(replace(each, aliases=()) for each in owner.attachments)
    if (names := view.confined.get(service.id)) is None:
        return owner.attachments
    enforced = []
    for each in owner.attachments:
        lost = lost_aliases(view, service.spec, each.network_id, names)
        enforced.append(replace(each, aliases=tuple(a for a in each.aliases if a not in lost)))
    if isinstance(owner, Task):
        enforced.sort(key=lambda each: _is_shared(view, service.spec, each.network_id))
    return tuple(enforced)


@applies
def _put_grants(store: Store, command: PutGrants, _now: Instant) -> Outcome:
    if store.effective_format < formats.V0_3:
        return Refusal(FailedPrecondition.code, f"grants need format {formats.V0_3}")
    old = own_grants(store, command.stack)
    if command.expect != old.version:
        return STALE
    if command.values or old.confined:
        grants = replace(old, values=command.values, version=store.index)
        store.put(store.grants, command.stack, grants)
    else:
        store.delete(store.grants, command.stack)
    if not command.values and store.effective_format >= formats.V0_5:
        # A stack's version is the highest of its rows. It may stay the same if one of them goes,
        # and a write that was checked with the withdrawn grants would then pass.
        others = sorted(store.grants.keys() - {command.stack})
        _outdate_checks(store, [s for s in others if stack_patterns.intersect(s, command.stack)])
    store.change.services.update(s.id for s in selected_services(store, command.stack))
    store.touch_managers()
    return None


def _outdate_checks(store: Store, selectors: Iterable[str]) -> None:
    """Raise the version of these grants, so that writes checked against the old one fail."""
    for selector in selectors:
        store.put(store.grants, selector, replace(store.grants[selector], version=store.index))


def is_outdated(view: StoreView, command: PutService) -> bool:
    """Whether the stack's grants or quota usage changed since a deployer's spec was checked."""
    if command.grants_version is None:
        return False
    return command.grants_version != grants_of(view, stack_of(command.service.spec)).version


def is_confined(store: Store, command: PutService, old: Service | None) -> bool:
    """Whether a deployer wrote a service, or its stack had a deployer when it was created."""
    stack = stack_of(command.service.spec)
    was_confined = old is not None and old.id in store.confined and bool(stack)
    is_reached = command.grants_version is not None or (old is None and has_deployer(store, stack))
    return store.effective_format >= formats.V0_4 and (was_confined or is_reached)


def release(store: Store, spec: ServiceSpec) -> None:
    """Remove a service's mark as written by a deployer, until a deployer writes it again."""
    grants = own_grants(store, stack_of(spec))
    others = tuple(name for name in grants.confined if name != spec.name)
    store.put(store.grants, stack_of(spec), replace(grants, confined=others))


def is_bound_to_managers(view: StoreView, constraints: tuple[str, ...]) -> bool:
    """Whether there are workers, but only managers meet the constraints."""
    roles = {node.role for node in view.nodes() if node_matches(constraints, node)}
    return roles == {Role.MANAGER} and any(node.role is Role.WORKER for node in view.nodes())


def record_write(
    store: Store, command: PutService, old: Service | None, *, is_confined: bool
) -> None:
    """Record who controls a service that has just been written.

    There are two marks. ``store.confined`` confines its networks. Its name in the grants of its
    stack says that a deployer wrote it, and keeps its tasks off the managers. Both outlast an
    admin's update, which may leave the deployer's image and command as they are.
    """
    spec = command.service.spec
    by_deployer = command.grants_version is not None
    by_admin = not by_deployer and command.author not in (None, THE_CLUSTER)
    if is_confined:
        _record_short_names(store, command, old)
    else:
        store.delete(store.confined, command.service.id)
    claims.record_service(store, spec, by_admin=by_admin)

    # The mark is stored with the stack. A service that moves must take it along, or a deployer's
    # code could run on the managers afterwards.
    constraints = spec.template.effective_placement.constraints
    keeps_mark = False
    if is_confined and _has_left_marking_stack(store, old, spec):
        keeps_mark = not is_bound_to_managers(store, constraints)

    # An admin who binds a deployer's service to the managers means it. With the mark, its tasks
    # would find no node.
    may_release = by_admin and store.effective_format >= formats.V0_4
    if may_release and is_by_deployer(store, spec) and is_bound_to_managers(store, constraints):
        release(store, spec)

    if by_deployer or keeps_mark:
        _mark_as_deployers(store, spec)


def _record_short_names(store: Store, command: PutService, old: Service | None) -> None:
    """Store the short DNS names of a service that must resolve only inside its stack."""
    if command.grants_version is None:
        # Names that an admin adds are not restricted, and those of the deployer stay so.
        names = set(store.confined.get(command.service.id, ()))
    else:
        names = short_names(command.service.spec)
        if old is not None:
            names |= short_names(old.spec)  # a rollback would bring them back unrestricted
    store.put(store.confined, command.service.id, tuple(sorted(names)))


def _has_left_marking_stack(view: StoreView, old: Service | None, spec: ServiceSpec) -> bool:
    """Whether a service moves out of a stack in which it is marked as a deployer's."""
    if old is None or stack_of(old.spec) == stack_of(spec):
        return False
    return is_by_deployer(view, old.spec)


def _mark_as_deployers(store: Store, spec: ServiceSpec) -> None:
    """Note in the grants of its stack that a deployer controls a service."""
    stack = stack_of(spec)
    # Two stacks of a pattern could otherwise both take the rest of its quota, or one host name.
    _outdate_checks(store, granting_patterns(store, stack))
    grants = own_grants(store, stack)
    has_quota = grants.of(CPUS) or grants.of(MEMORY)
    if has_quota:
        # This outdates writes that were checked at the same time: each could use the same rest.
        grants = replace(grants, version=store.index)
    if spec.name not in grants.confined:
        # The names of removed services are dropped, or the list would grow for ever. Those in the
        # stack's history stay: a rollback would bring the service back without its mark.
        in_history = {name for entry in store.deployments.get(stack, ()) for name in entry.changes}
        kept = [
            name for name in grants.confined if name in in_history or store.service_by_name(name)
        ]
        grants = replace(grants, confined=(*kept, spec.name))
        store.touch_managers()  # tasks that run there already must be looked at again
    store.put(store.grants, stack, grants)
