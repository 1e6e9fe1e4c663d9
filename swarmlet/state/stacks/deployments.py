"""Records the deployments of stacks.

Only the newest deployment of a stack can be open, and a rollback that only changes by hand follow.

A deployment keeps the specs that it replaced. So an earlier version of the stack is the present one
with all later deployments undone (:mod:`swarmlet.control.stacks.rollback`).
"""

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.https.routes import RouteRecord, with_routes_of
from swarmlet.model.objects import THE_CLUSTER, Author, Service
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec, decode_spec, stack_of
from swarmlet.model.stack_dialect import stack_command
from swarmlet.model.stack_plans import FailureCause, PlanFailure, PlanKind
from swarmlet.model.stacks import DEFAULT_TIMEOUT, Deployment, ServiceChange
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import formats
from swarmlet.state.commands import (
    STALE,
    BeginDeployment,
    DeleteDeployments,
    DeleteService,
    Outcome,
    PutService,
    Refusal,
    SetDeploymentState,
)
from swarmlet.state.https.routes import as_format_reads, is_leftover, settle_routes
from swarmlet.state.outcomes import has_never_worked, is_judged, run_to_outlast
from swarmlet.state.plans import close_plan, running_plan
from swarmlet.state.stacks import standing, standing_rules
from swarmlet.state.stacks.origins import record_origins, with_inherited_origins
from swarmlet.state.store import Store, StoreView, applies

#: How many versions of a stack are kept, and how many bytes of specs. The last two always stay.
KEPT: Final = 20
SPEC_BYTES: Final = 2 * 1024 * 1024
#: The limit on all entries, including failed atomic deployments and their rollbacks.
MAX_ENTRIES: Final = 100

#: Writes of one client process outside a deployment form one if they follow within this time.
SAME_DEPLOYMENT: Final = 30 * SECOND

_UNFINISHED_UPDATES: Final = frozenset({UpdateState.UPDATING, UpdateState.PAUSED})


def latest(view: StoreView, stack: str) -> Deployment | None:
    history = view.deployments.get(stack)
    return history[-1] if history else None


def current(view: StoreView, stack: str) -> Deployment | None:
    """The deployment that the leader attends to: a rollback that goes on, or else the newest."""
    announced = last_announced(view.deployments.get(stack, ()))
    return announced if announced and announced.state.is_open else latest(view, stack)


def last_announced(history: Sequence[Deployment]) -> Deployment | None:
    """The newest version that is neither a change by hand nor a deployment by Docker's client."""
    return next((each for each in reversed(history) if not each.inferred), None)


def changed_since(view: StoreView, stack: str, version: Deployment) -> set[str]:
    """The names of the services that later versions have written."""
    later = (each for each in view.deployments[stack] if each.number > version.number)
    return {name for each in later for name in each.changes}


def stack_services(view: StoreView, stack: str) -> Iterator[Service]:
    return (service for service in view.services() if stack_of(service.spec) == stack)


def advised_command(view: StoreView, stack: str, words: str) -> str:
    """``stack_command`` for a stack of the store."""
    return stack_command(stack, (service.spec for service in stack_services(view, stack)), words)


def service_versions(view: StoreView, stack: str) -> dict[str, int]:
    """The version that clients see of each service of a stack, by name."""
    return {s.spec.name: s.written or s.version for s in stack_services(view, stack)}


def earlier_specs(view: StoreView, stack: str) -> Iterator[ServiceSpec]:
    """All specs that a rollback of the stack can bring back."""
    history = () if is_removed(view, stack) else view.deployments.get(stack, ())
    for deployment in history[1:]:
        for change in deployment.changes.values():
            yield from filter(None, map(decode_spec, (change.stable, change.before)))


def earlier_networks(view: StoreView) -> set[str]:
    """The IDs of the networks that a rollback of any existing stack may need."""
    stacks = {stack_of(service.spec) for service in view.services()} if view.deployments else ()
    later = (deployment for stack in stacks for deployment in view.deployments.get(stack, ())[1:])
    return {
        ident for deployment in later for c in deployment.changes.values() for ident in c.networks
    }


def is_removed(view: StoreView, stack: str) -> bool:
    """Whether a client has removed all services of a stack that still has a history."""
    last = latest(view, stack)
    return last is not None and last.inferred and not any(stack_services(view, stack))


# --- commands -----------------------------------------------------------------------------------


@applies
def _begin_deployment(store: Store, command: BeginDeployment, now: Instant) -> Outcome:
    last = latest(store, command.stack)
    if store.effective_format < formats.V0_3:
        return Refusal(FailedPrecondition.code, f"deployments need format {formats.V0_3}")
    if command.expect not in {None, last.version if last else 0}:
        return STALE
    running = _rollback_under_way(store, command.stack)
    is_returning = running and running.data and running.state is DeploymentState.APPLYING
    if is_returning and command.deployment.is_rollback:
        # It would start the services again, perhaps before their data is there.
        message = f"a rollback of stack {command.stack} with its data is under way"
        return Refusal(FailedPrecondition.code, message)
    if plan := running_plan(store, command.stack):
        new = command.deployment
        if new.author == THE_CLUSTER:
            return STALE  # it would leave a stop or a restart half done
        # A rollback replaces a plan, but must not start services on volumes that are being removed.
        if plan.cleanup or (not new.is_rollback and any(plan.pending())):
            message = (
                f"a {plan.kind} of stack {command.stack} by {plan.author.name} is under way; "
                "repeat the command after its end"
            )
            return Refusal(FailedPrecondition.code, message)
        reason = f"a {new.kind} by {new.author.name} replaced it"
        failure = PlanFailure(FailureCause.OVERTAKEN, reason)
        close_plan(store, command.stack, plan, failure)
    existed = any(stack_services(store, command.stack))
    _append_deployment(store, command.stack, command.deployment, now, existed=existed)
    return None


@applies
def _set_state(store: Store, command: SetDeploymentState, now: Instant) -> Outcome:
    stack = command.stack
    newest = latest(store, stack)
    old = newest
    # A change by hand makes a newer version, and the rollback before it must still be able to end.
    rollback = _rollback_under_way(store, stack)
    if rollback and rollback.id == command.id:
        old = rollback
    if old is None:
        return STALE
    if old.id != command.id:
        if store.effective_format < formats.V0_5:
            return STALE
        return _fail_earlier(store, command, now)
    if command.expect not in {None, old.version}:
        return STALE  # decided before the version's last write
    if old.needs_rollback:
        return STALE  # a late report would call off the rollback of a failed atomic deployment
    new = _with_state(old, command, now)
    has_come_up = new.state in {DeploymentState.MONITORING, DeploymentState.SUCCEEDED}
    if has_come_up and old is not newest:
        return STALE  # decided before a change by hand, after which the rollback is not whole
    earlier = store.deployments[stack][:-1]
    follows_success = bool(earlier) and earlier[-1].state is DeploymentState.SUCCEEDED
    if not new.state.is_open:
        standing.record(store, stack, standing_rules.version_ended, new)
    if new.state is DeploymentState.SUCCEEDED and follows_success and not new.has_changes:
        # Repeated deployments must not push out real versions.
        _put_history(store, stack, earlier)
        standing.record(store, stack, standing_rules.history_trimmed)
        record_origins(store, stack, new.service_origins)
    else:
        replace_version(store, stack, new)
    if new.state is DeploymentState.FAILED and old.state is not DeploymentState.FAILED:
        _announce_failure(store, stack, new)
    return None


def _rollback_under_way(store: Store, stack: str) -> Deployment | None:
    """The stack's rollback, if it may have steps left. Other writes do not end it."""
    version = current(store, stack)
    if version is None or not version.is_rollback or store.effective_format < formats.V0_6:
        return None
    has_steps = version.state in {DeploymentState.APPLYING, DeploymentState.CONVERGING}
    return version if has_steps else None


def _with_state(deployment: Deployment, command: SetDeploymentState, now: Instant) -> Deployment:
    return replace(
        deployment,
        state=command.state,
        message=command.message,
        failed_service=command.failed_service,
        plain_message=command.plain_message,
        ended_at=Instant(0) if command.state.is_open else now,
    )


def _fail_earlier(store: Store, command: SetDeploymentState, now: Instant) -> Outcome:
    """Record that a deployment has failed after its success, although a later one has begun.

    Otherwise a rollback would choose it as a version that worked.
    """
    history = store.deployments[command.stack]
    old = next((d for d in history if d.id == command.id), None)
    if old is None or old.version != command.expect:
        return STALE  # only the leader names a version; a client's late report changes nothing
    if (old.state, command.state) != (DeploymentState.SUCCEEDED, DeploymentState.FAILED):
        return STALE
    new = _with_state(old, command, now)
    replace_version(store, command.stack, new)
    standing.record(store, command.stack, standing_rules.version_ended, new)
    _announce_failure(store, command.stack, new)
    return None


@applies
def _delete_deployments(store: Store, command: DeleteDeployments, _now: Instant) -> Outcome:
    last = latest(store, command.stack)
    if command.expect not in {None, last.version if last else 0}:
        return STALE
    plan = running_plan(store, command.stack)
    if plan is not None and plan.kind is not PlanKind.REMOVAL:
        failure = PlanFailure(FailureCause.OVERTAKEN, "somebody has removed the stack")
        close_plan(store, command.stack, plan, failure)
    _put_history(store, command.stack, ())
    return None


def _announce_failure(store: Store, stack: str, deployment: Deployment) -> None:
    services = filter(None, map(store.service_by_name, (*deployment.changes, *deployment.services)))
    if service := next(services, None):
        message = f"version {deployment.number} of stack {stack} failed: {deployment.message}"
        store.announce(service, "deployment", message, warning=True)


def _append_deployment(
    store: Store, stack: str, new: Deployment, now: Instant, *, existed: bool
) -> None:
    """Add a deployment, and end the previous one. ``existed``: the stack has services already."""
    history = list(store.deployments.get(stack, ()))
    ended = []
    if history and history[-1].inferred and not existed:
        history = []  # that stack was removed; this is a new one of the same name
        store.delete(store.standings, stack)
    elif not history and existed:
        history.append(Deployment(id="", number=1, state=DeploymentState.UNRECORDED))
        ended.append(history[0])
    # A change by hand that ended a rollback would leave the other services on the bad version.
    going_on = _rollback_under_way(store, stack) if new.inferred else None
    for index, old in enumerate(history):
        if old.state.is_open and old is not going_on:
            ran = old.state is DeploymentState.MONITORING and not old.obsolete
            state = DeploymentState.SUCCEEDED if ran else DeploymentState.SUPERSEDED
            history[index] = replace(old, state=state, ended_at=now)
            ended.append(history[index])
    number = history[-1].number + 1 if history else 1
    new = with_inherited_origins(new, history)
    new = replace(new, number=number, version=store.index, started_at=now, written_at=now)
    kept = _trimmed_history(store, history, (going_on or new).returns_to)
    _put_history(store, stack, (*kept, new))
    standing.record(store, stack, standing_rules.history_trimmed)
    for old in ended:
        standing.record(store, stack, standing_rules.version_ended, old)
    standing.record(store, stack, standing_rules.version_begun)


def _trimmed_history(
    view: StoreView, history: list[Deployment], returns_to: int | None
) -> list[Deployment]:
    """Trim a stack's history to its limits, but keep what a rollback to ``returns_to`` needs."""
    # A point is of no use without the version before it, so a busy day would end it early.
    with_data = [each.number - 1 for each in history if each.point_id in view.return_points]
    kept = 2  # however large they are, or the latest deployment could not be undone
    size = 0
    versions = 0
    for count, deployment in enumerate(reversed(history), 1):
        changes = deployment.changes.values()
        size += sum(len(c.before) + len(c.after) + len(c.stable) for c in changes)
        origins = filter(None, (deployment.origin, *deployment.service_origins.values()))
        size += sum(len(msgspec.msgpack.encode(origin)) for origin in origins)
        # Failed atomic deployments and their rollbacks do not count as versions, or a pipeline that
        # keeps failing would push all working ones out.
        if not deployment.needs_rollback and deployment.author != THE_CLUSTER:
            versions += 1
        is_needed = returns_to is not None and deployment.number >= returns_to
        is_of_use = versions <= KEPT or any(deployment.number >= each for each in with_data)
        if is_needed or (is_of_use and count <= MAX_ENTRIES and size <= SPEC_BYTES):
            kept = max(kept, count)
    return history[-kept:]


def replace_version(store: Store, stack: str, new: Deployment) -> None:
    new = replace(new, version=store.index)
    history = tuple(new if old.number == new.number else old for old in store.deployments[stack])
    _put_history(store, stack, history)


def _put_history(store: Store, stack: str, history: tuple[Deployment, ...]) -> None:
    before = current(store, stack)
    if history:
        store.put(store.deployments, stack, history)
    else:
        store.delete(store.deployments, stack)
        store.delete(store.standings, stack)
    if before is not None and before.state is DeploymentState.APPLYING:
        after = current(store, stack)
        if after is None or (after.id, after.state) != (before.id, before.state):
            settle_routes(store, stack)


# --- writes of services -------------------------------------------------------------------------


def write_refusal(store: Store, command: PutService | DeleteService) -> Refusal | None:
    """Refuse a service change that arrives after its stack deployment has ended.

    Only if that or a later deployment is atomic or a rollback, or has the same service: older
    commands may deploy different services side by side.
    """
    if not command.deployment:
        return None
    for stack, history in store.deployments.items():
        for index, own in enumerate(history):
            if own.id != command.deployment or own.state.is_open:
                continue
            plan = running_plan(store, stack)
            if plan is not None and plan.id == own.id and not own.needs_rollback:
                return None  # the leader spares what others have written since
            is_exclusive = any(d.atomic or d.is_rollback for d in history[index:])
            if is_exclusive or _is_taken_over(store, command, history[index + 1 :]):
                reason = own.message or f"version {history[-1].number} has begun"
                message = f"version {own.number} of stack {stack} has ended already: {reason}"
                return Refusal(FailedPrecondition.code, message)
    return None


def _is_taken_over(
    store: Store, command: PutService | DeleteService, later: tuple[Deployment, ...]
) -> bool:
    service = command.service if isinstance(command, PutService) else store.service(command.id)
    if service is None or store.effective_format < formats.V0_6:
        return False
    return any(service.spec.name in deployment.services for deployment in later)


def applying_deployment(view: StoreView, command: PutService) -> Deployment | None:
    """The deployment that a write belongs to, if that is still writing its stack's services."""
    last = current(view, stack_of(command.service.spec))
    if last is None or last.id != command.deployment:
        return None
    return last if last.state is DeploymentState.APPLYING else None


def may_displace(view: StoreView, command: PutService, owner: Service, route: RouteRecord) -> bool:
    """Whether a deployment's write may take a route of another service of its stack."""
    deployment = applying_deployment(view, command)
    if deployment is None or stack_of(owner.spec) != stack_of(command.service.spec):
        return False
    return owner.spec.name not in deployment.changes or is_leftover(view, owner, route)


def record_write(
    store: Store, command: PutService | DeleteService, old: Service | None, new: ServiceSpec | None
) -> None:
    """Add a write of a service, which has just been applied, to the history of its stack."""
    before = old.spec if old else None
    stack = stack_of(new) or stack_of(before)
    if not stack or store.effective_format < formats.V0_3:
        return
    last = current(store, stack)
    if last is not None and command.deployment and command.deployment == last.id:
        _add_change(store, stack, last, old, new)
        return
    # A new version supersedes the open deployment, which could then no longer count as failed. So
    # the cluster's own writes add none, nor does the rollback of a service of that deployment.
    if not command.author or command.author == THE_CLUSTER:
        return
    is_rollback = isinstance(command, PutService) and bool(command.reason)
    if is_rollback and last is not None and last.state.is_open:
        if _service_name(old, new) in last.changes:
            return
    _record_unannounced(store, stack, command.author, old, new)


def _record_unannounced(
    store: Store, stack: str, author: Author, old: Service | None, new: ServiceSpec | None
) -> None:
    """Record a change made outside a deployment, grouped with the same client's recent ones."""
    last = latest(store, stack)
    name = _service_name(old, new)
    joins = last is not None and _continues(last, author, name, store.at)
    if old and new and is_same_version(*(as_format_reads(store, s) for s in (old.spec, new))):
        # Docker's client also sends the unchanged services of its file. A rollback must know them,
        # or it would take a part of that deployment back.
        is_deployed = joins or _adjusts_nothing(old.spec, new)
        if not (is_deployed and _rollback_under_way(store, stack)):
            return  # scaling and restarts would push real versions out of the history
    if new and last and _will_write(store, stack, last, name):
        # The plan will replace this spec, so it still ends with the version that was asked for.
        _add_change(store, stack, last, old, new)
        return
    if not joins:
        existed = old is not None or any(s.spec.name != name for s in stack_services(store, stack))
        deployment = Deployment(
            id=f"{store.index}-{name}", author=author, inferred=True, timeout=DEFAULT_TIMEOUT
        )
        _append_deployment(store, stack, deployment, store.at, existed=existed)
    _add_change(store, stack, store.deployments[stack][-1], old, new)


def _continues(version: Deployment, author: Author, name: str, now: Instant) -> bool:
    """Whether a write of a service belongs to a deployment that its client has not announced.

    Docker's client writes one service after the other. If each made a version, a rollback would
    take back only the last.
    """
    if not version.inferred or version.author != author:
        return False
    if name in version.changes:
        return False  # a deployment writes each service once, so this is the next one
    return 0 <= now - version.written_at <= SAME_DEPLOYMENT


def _will_write(view: StoreView, stack: str, version: Deployment, name: str) -> bool:
    """Whether the plan of a version runs, and has yet to write the service of this name."""
    plan = running_plan(view, stack)
    if plan is None or plan.id != version.id:
        return False
    return any(step.writes and step.service == name for step in plan.pending())


def _adjusts_nothing(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether a write of the same version neither scales, nor restarts, nor sets a label."""
    has_same_tasks = (old.mode, old.template) == (new.mode, new.template)
    return has_same_tasks and new.labels.items() <= old.labels.items()


def _add_change(
    store: Store, stack: str, last: Deployment, old: Service | None, new: ServiceSpec | None
) -> None:
    name = _service_name(old, new)
    change = last.changes.get(name) or _initial_change(store, old)
    if decode_spec(change.before) != new:
        change = replace(change, after=msgspec.msgpack.encode(new) if new else b"")
    else:
        change = replace(change, after=change.before)
    last = replace(last, changes=last.changes | {name: change}, written_at=store.at)
    if last.inferred:
        standing.record(store, stack, standing_rules.version_reopened, last)
        last = replace(
            last,
            state=DeploymentState.CONVERGING,
            message="",
            failed_service="",
            plain_message="",
            ended_at=Instant(0),
        )
    replace_version(store, stack, last)
    standing.record(store, stack, standing_rules.service_written, last, name)


def _initial_change(store: Store, old: Service | None) -> ServiceChange:
    if old is None:
        return ServiceChange()
    networks = (store.network(network.target) for network in old.spec.effective_networks)
    stopped_at = store.stopped.get(old.id) if store.effective_format >= formats.V0_6 else None
    is_unfinished = bool(old.update_status and old.update_status.state in _UNFINISHED_UPDATES)
    is_untried = is_unfinished and not is_judged(store, old)
    stable = old.stable if old.release and store.effective_format >= formats.V0_7 else None
    return ServiceChange(
        networks={network.id: network.spec.name for network in networks if network},
        before=msgspec.msgpack.encode(old.spec),
        registry_auth=old.registry_auth,
        was_updating=is_untried or has_never_worked(store, old),
        stopped_at=stopped_at or Instant(0),
        run_to_outlast=run_to_outlast(store, old),
        stable=msgspec.msgpack.encode(stable.spec) if stable else b"",
        stable_auth=stable.registry_auth if stable else "",
    )


def _service_name(old: Service | None, new: ServiceSpec | None) -> str:
    if new is not None:
        return new.name
    return old.spec.name if old else ""


def is_same_version(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether two specs differ only in what operators adjust between deployments.

    These are the replicas, a forced restart, the settings of updates, and swarmlet's labels
    except those of routes and of a sidecar's main service.
    """
    return _versioned_fields(old) == _versioned_fields(new)


def _versioned_fields(spec: ServiceSpec) -> object:
    labels = {key: value for key, value in spec.labels.items() if not key.startswith("swarmlet.")}
    template = replace(spec.template, force_update=0)
    return template, spec.ports, with_routes_of(labels, spec.labels), main_name(spec)
