"""What a stack's return to an earlier version wants: which service gets which stored spec."""

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import admission, fallback, updater
from swarmlet.control.access import verdict
from swarmlet.control.access.denials import Denial
from swarmlet.control.autoscaling.edits import initial_spec, keep_replicas
from swarmlet.control.decision import without_rpc_prefix
from swarmlet.control.images.logins import login_for
from swarmlet.control.stacks.running import running_stack
from swarmlet.control.stacks.verdict import is_new_version
from swarmlet.control.task_template import makes_same_containers
from swarmlet.control.volumes.other_writers import rollback_holder
from swarmlet.errors import NotFound, SwarmletError
from swarmlet.model.api.plan_routes import StepRequest
from swarmlet.model.autoscaling import scaling_policy
from swarmlet.model.budgets import budget_labels
from swarmlet.model.defaults import update_policy
from swarmlet.model.dependencies import Dependency
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.https.routes import (
    RouteRecord,
    route_secrets,
    with_guards_of,
)
from swarmlet.model.objects import THE_CLUSTER, Config, Secret, Service
from swarmlet.model.releases import PROMOTE
from swarmlet.model.schedules.labels import has_schedule, is_unscheduled_job
from swarmlet.model.secret_files import is_unpacked
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import (
    NetworkAttachment,
    ServiceSpec,
    decode_spec,
    is_same_program,
    stack_of,
)
from swarmlet.model.stack_planning.history import with_adjustments
from swarmlet.model.stack_planning.planner import ComputedPlan, compute_plan
from swarmlet.model.stack_planning.running import ServiceTarget, WantedState
from swarmlet.model.stack_plans import StepAction
from swarmlet.model.stacks import Deployment, ServiceChange
from swarmlet.model.validate.specs import service_change_problems
from swarmlet.runtime.clock import Instant
from swarmlet.state import allocator
from swarmlet.state.access import grants_of
from swarmlet.state.commands import DeleteService, PutService, ServiceWrite
from swarmlet.state.dependencies import with_all_needed
from swarmlet.state.https.routes import is_leftover
from swarmlet.state.stacks.deployments import advised_command, changed_since, stack_services
from swarmlet.state.stopping import held_for_job
from swarmlet.state.store import StoreView
from swarmlet.state.tables import NamedTable
from swarmlet.state.task_claims import has_completed

Needs = Mapping[str, Sequence[Dependency]]
#: The changes of one service, each with its version; the oldest first.
_Writes = Sequence[tuple[Deployment, ServiceChange]]

#: The actions that write a job without running it, and all that write a service.
JOB_WRITES: Final = frozenset({Action.STOP_JOB, Action.RESTORE_JOB})
WRITES: Final = JOB_WRITES | {Action.UPDATE, Action.CREATE}


class Step(NamedTuple):
    """One service's part of a stack rollback: the current service, and the ``spec`` it gets."""

    name: str
    action: Action
    service: Service | None
    spec: ServiceSpec | None = None
    registry_auth: str = ""
    #: The failed version whose spec is skipped in favour of an earlier one; 0 for none.
    passes_over: int = 0
    #: It restores a spec that never worked: its user has named it, or there is no earlier one.
    has_never_worked: bool = False
    #: In the target version, the service was in a step of a canary release.
    was_in_release: bool = False
    #: All replicas get the spec of that release, because its user has named the version.
    promotes: bool = False

    @property
    def restored(self) -> ServiceSpec | None:
        """The earlier spec that the service gets; None if it keeps its own, or is removed."""
        if self.action in JOB_WRITES and self.service and self.spec != self.service.spec:
            return self.spec
        return self.spec if self.action in {Action.UPDATE, Action.CREATE} else None


# --- which version ------------------------------------------------------------------------------


def require_version(view: StoreView, stack: str, number: int) -> None:
    if not any(deployment.number == number for deployment in view.deployments.get(stack, ())):
        raise NotFound(
            f"version {number} of stack {stack} is not in its history",
            advice=f"{advised_command(view, stack, 'history')} lists the versions",
        )


# --- the plan -----------------------------------------------------------------------------------


def plan(
    view: StoreView, stack: str, history: Sequence[Deployment], target: int, *, automatic: bool
) -> list[Step]:
    """Plan a rollback: a step for each service changed or stopped after version ``target``.

    Specs whose own update never ended are skipped: tasks of a still earlier spec serve there, and
    must not be replaced by tasks that fail. Such a spec returns only if the target has brought it,
    or has failed by it; never by an ``automatic`` rollback, which also keeps the guards of routes.
    """
    changes: dict[str, list[tuple[Deployment, ServiceChange]]] = {}
    for deployment in history:
        for name, change in deployment.changes.items():
            changes.setdefault(name, []).append((deployment, change))
    steps = []
    for name, writes in sorted(changes.items()):
        if writes[-1][0].number <= target:
            continue
        step = _returning_step(view, stack, name, writes, target, automatic=automatic)
        if automatic and step.restored and step.service:
            step = _with_spec(step, with_guards_of(step.restored, step.service.spec))
        steps.append(step)
    steps += _untried_services(view, stack, {step.name for step in steps})
    awaited = {service.spec.name for service in held_for_job(view, stack)}
    awaited |= _services_on_restored_data(history, target)
    awaited -= {step.name for step in steps}
    kept = (service for service in stack_services(view, stack) if service.spec.name in awaited)
    return steps + [Step(service.spec.name, Action.KEEP, service, service.spec) for service in kept]


def _returning_step(
    view: StoreView, stack: str, name: str, writes: _Writes, target: int, *, automatic: bool
) -> Step:
    """The step that returns one service to version ``target``; see :func:`plan` for its rules."""
    first = sum(deployment.number <= target for deployment, _ in writes)
    was_in_release = bool(writes[first][1].stable)
    passes_over = 0
    while (failed := _failed_write(writes, first)) is not None:
        version, change = writes[failed]
        # A version that has only scaled or labelled the spec does not ask for it.
        asks_for_it = version.state is DeploymentState.FAILED or is_new_version(change)
        is_wanted = not automatic and version.number == target and asks_for_it
        if is_wanted or not change.before:  # a new service has no earlier spec
            break
        first = failed
        passes_over = version.number
    oldest, *later = (change for _, change in writes[first:])
    if oldest.stable and failed is None:
        # A release may wait for longer than the history keeps the version that has begun it.
        oldest = replace(oldest, before=oldest.stable, registry_auth=oldest.stable_auth)
    return _undoing_step(view, stack, name, [oldest, *later])._replace(
        passes_over=passes_over,
        has_never_worked=failed is not None,
        was_in_release=was_in_release,
        promotes=bool(oldest.stable) and failed is not None,
    )


def _services_on_restored_data(history: Sequence[Deployment], target: int) -> set[str]:
    """The names of the services that a ``rollback --with-data`` has restarted since ``target``.

    Their specs may be unchanged. A rollback must still wait for them, or it would succeed while
    they crash on the restored data.
    """
    names = set[str]()
    for version in history:
        if version.number > target and version.data and version.data.has_replaced_data:
            names.update(version.services)
    return names


def _untried_services(view: StoreView, stack: str, written: Container[str]) -> list[Step]:
    """A step for each service that has crashed before its proof, and whose version has not failed.

    Only the rollback shows which version is to blame. It would else succeed while the crashes last,
    or leave the update of a good version paused.
    """
    steps = []
    for service in sorted(stack_services(view, stack), key=lambda each: each.spec.name):
        name = service.spec.name
        outcome = view.outcomes.get(service.id)
        if name in written or service.spec.is_job or outcome is None or outcome.was_proven:
            continue
        has_trouble = service.is_paused or outcome.has_early_crashes
        own = view.deployments.of_service(service) if has_trouble else None
        if own is not None and own.state is not DeploymentState.FAILED:
            step = Step(name, Action.UPDATE, service, registry_auth=service.registry_auth)
            steps.append(_with_spec(step, service.spec))
    return steps


def untaken_steps(view: StoreView, stack: str, version: Deployment) -> list[Step]:
    """The steps that a rollback has not carried out; none if ``version`` is no rollback."""
    if version.returns_to is None:
        return []
    earlier = [each for each in view.deployments[stack] if each.number < version.number]
    steps = plan(view, stack, earlier, version.returns_to, automatic=version.author == THE_CLUSTER)
    steps = [step for step in steps if step.name not in version.changes]
    return confined(view, steps, by_deployer=version.by_deployer)


def remaining_steps(view: StoreView, stack: str, version: Deployment) -> list[Step]:
    """The steps that a rollback has yet to take. It spares what others have written since."""
    spared = changed_since(view, stack, version)
    # A spared service may still run the undone version, and need a service that came with that.
    services = filter(None, map(view.service_by_name, spared))
    needed = {name for service in services for name in with_all_needed(view, service)}
    return [
        step
        for step in untaken_steps(view, stack, version)
        if step.name not in (spared | needed if step.action is Action.REMOVE else spared)
    ]


def _failed_write(writes: _Writes, after: int) -> int | None:
    """The index of the write to blame, if the spec that write ``after`` has replaced never worked.

    A label or a replica count can succeed while the program from before it is about to fail.
    """
    later = writes[after][1]
    for index in reversed(range(after)):
        deployment, change = writes[index]
        if later.was_updating and deployment.state is not DeploymentState.SUCCEEDED:
            return index
        if not _keeps_program(change):
            break
    return None


def _keeps_program(change: ServiceChange) -> bool:
    old, new = decode_spec(change.before), decode_spec(change.after)
    return old is not None and new is not None and is_same_program(old.template, new.template)


def _undoing_step(view: StoreView, stack: str, name: str, undone: Sequence[ServiceChange]) -> Step:
    """The step that undoes a service's changes. ``undone`` lists them, the oldest first."""
    first = undone[0]
    service = view.service_by_name(name)
    spec = decode_spec(first.before)
    if service is not None and spec is None and stack_of(service.spec) != stack:
        return Step(name, Action.KEEP, None)
    known = spec or (service.spec if service else None)
    if known and is_unscheduled_job(known):
        return _job_step(view, name, service, undone)
    if spec is None:
        return Step(name, Action.REMOVE if service else Action.KEEP, service)
    spec = _with_present_networks(view, with_present_files(view, spec), first.networks)
    if service is None:
        return Step(name, Action.CREATE, None, initial_spec(spec), first.registry_auth)
    spec = keep_replicas(service.spec, _adjusted(spec, undone, service))
    auth = login_for(service, spec, first.registry_auth)
    return _with_spec(Step(name, Action.UPDATE, service, registry_auth=auth), spec)


def _with_spec(step: Step, spec: ServiceSpec) -> Step:
    """A copy of a step with this target spec; a no-op if the service needs no write to get it."""
    if step.action in JOB_WRITES:
        return step._replace(spec=spec)
    service = step.service
    # With a paused update or in a canary step, some replicas would never get the spec.
    is_done = service and spec == service.spec and not (service.is_paused or service.release)
    return step._replace(spec=spec, action=Action.KEEP if is_done else step.action)


def stays_sidecar(step: Step) -> bool:
    """Whether a step takes a sidecar back to a version with the same main service."""
    main = main_name(step.spec) if step.spec else ""
    return bool(main) and step.service is not None and main_name(step.service.spec) == main


def _job_step(
    view: StoreView, name: str, job: Service | None, undone: Sequence[ServiceChange]
) -> Step:
    """A rollback's step for a job, which gets its earlier spec but is not run.

    Without that spec, a later start would run the version that was undone.
    """
    if job is None or not job.spec.is_job:
        return Step(name, Action.SKIP_JOB, job)
    first = undone[0]
    spec = job.spec
    auth = job.registry_auth
    if earlier := decode_spec(first.before):
        earlier = _with_present_networks(view, with_present_files(view, earlier), first.networks)
        earlier = _adjusted(earlier, undone, job)
        if earlier == job.spec:
            return Step(name, Action.SKIP_JOB, job)
        # What only a job lacks must not keep the services that serve from going back.
        if not any(_spec_obstacles(view, stack_of(earlier), earlier, job)):
            spec = earlier
            auth = login_for(job, earlier, first.registry_auth)
        elif has_schedule(job.spec.labels):
            spec = replace(job.spec, labels=earlier.labels)
    is_idle = job.is_stopped or has_completed(view, replace(job, spec=spec))
    if has_schedule(job.spec.labels) or not is_idle:
        return Step(name, Action.STOP_JOB, job, spec, auth)
    if spec == job.spec:
        return Step(name, Action.SKIP_JOB, job)
    return Step(name, Action.RESTORE_JOB, job, spec, auth)


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The line of ``service why`` about a job that a rollback or a failed plan has stopped."""
    if service.is_stopped and not has_completed(view, service):
        yield (
            "its deployment failed or its stack was rolled back, "
            "so it starts no task until it is deployed or updated"
        )


def _adjusted(spec: ServiceSpec, undone: Sequence[ServiceChange], service: Service) -> ServiceSpec:
    """The spec to roll back to. It keeps manual settings, but not an autoscaler's replica count."""
    adjusted = with_adjustments(spec, undone, service.spec)
    return replace(adjusted, mode=spec.mode) if scaling_policy(service.spec) else adjusted


def with_present_files(view: StoreView, spec: ServiceSpec) -> ServiceSpec:
    """The spec with the current IDs of secrets and configs that were recreated by name."""

    def present_id(table: NamedTable[Secret] | NamedTable[Config], ident: str, name: str) -> str:
        stored = table.get(ident) or table.by_name(name)
        return stored.id if stored else ident

    container = spec.task_template.container
    secrets = tuple(
        replace(ref, secret_id=present_id(view.secrets, ref.secret_id, ref.secret_name))
        for ref in container.secrets
    )
    configs = tuple(
        replace(ref, config_id=present_id(view.configs, ref.config_id, ref.config_name))
        for ref in container.configs
    )
    container = replace(container, secrets=secrets, configs=configs)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


def _with_present_networks(
    view: StoreView, spec: ServiceSpec, names: Mapping[str, str]
) -> ServiceSpec:
    """The spec with the current IDs of recreated networks; a missing one gets its name instead."""

    def present(attachment: NetworkAttachment) -> NetworkAttachment:
        if view.network(attachment.target) or attachment.target not in names:
            return attachment
        network = view.network_by_name(names[attachment.target])
        return replace(attachment, target=network.id if network else names[attachment.target])

    template = replace(
        spec.task_template, networks=tuple(map(present, spec.task_template.networks))
    )
    return replace(spec, task_template=template, networks=tuple(map(present, spec.networks)))


def confined(view: StoreView, steps: Sequence[Step], *, by_deployer: bool) -> list[Step]:
    """The steps with the restrictions that each spec gets in the stack of a deployer."""
    return [
        _with_spec(s, admission.confine(view, s.restored, s.service, by_deployer=by_deployer))
        if s.restored
        else s
        for s in steps
    ]


def ordered(
    view: StoreView, stack: str, steps: Sequence[Step], needs: Needs | None = None
) -> ComputedPlan:
    """The plan towards the specs that these steps restore. ``needs`` has their ``depends_on``."""
    held = {service.spec.name for service in held_for_job(view, stack)}
    targets = []
    # Jobs go first, or they would start further tasks.
    for step in sorted(steps, key=lambda step: step.action not in JOB_WRITES):
        if step.spec is None or not (step.action in WRITES or step.name in held):
            continue
        request = StepRequest(service=step.name)
        if step.action in JOB_WRITES:
            request = replace(request, action=StepAction.IDLE)
        elif not stays_sidecar(step):  # or new main tasks would start beside the undone version
            request = replace(request, after=tuple((needs or {}).get(step.name, ())))
        targets.append(ServiceTarget(step.spec, request))
    wanted = WantedState(
        targets,
        dropped=[step.name for step in steps if step.action is Action.REMOVE],
        prunes=True,
        prunes_after_success=True,
        must_go_through=True,
    )
    return compute_plan(running_stack(view, stack), wanted)


# --- obstacles ----------------------------------------------------------------------------------


class Obstacle(NamedTuple):
    """Why the service with this name cannot be rolled back."""

    service: str
    reason: str

    def __str__(self) -> str:
        return f"{self.service}: {self.reason}"


def planned_specs(steps: Sequence[Step]) -> dict[str, ServiceSpec | None]:
    """The specs of the services that these steps change, by name; None for a removed one."""
    return {s.name: s.restored for s in steps if s.restored or s.action is Action.REMOVE}


def obstacles(
    view: StoreView, stack: str, steps: Sequence[Step], now: Instant
) -> Iterator[Obstacle]:
    """The reasons why a rollback plan cannot be carried out as a whole."""
    planned = planned_specs(steps)
    takers = {claim.taker for claim in ordered(view, stack, steps).handovers if not claim.volume}
    for step in steps:
        if step.restored is None:
            continue
        reasons = list(_spec_obstacles(view, stack, step.restored, step.service))
        if holder := rollback_holder(view, step.service, step.restored, planned):
            reasons.append(f"{holder.message}; {holder.advice}")
        try:
            admission.check(view, step.restored, step.service, planned)
        except SwarmletError as exc:
            reasons.append(exc.message)
        if not reasons and step.name not in takers:
            reasons += filter(None, [allocation_problem(view, step, steps, now)])
        yield from (Obstacle(step.name, reason) for reason in reasons)


def denials(view: StoreView, stack: str, steps: Sequence[Step], now: Instant) -> list[Denial]:
    written = list[Service]()
    removed = list[Service]()
    for step in steps:
        if step.action is Action.REMOVE and step.service:
            removed.append(step.service)
        elif step.action in WRITES:
            put = command(view, step, Deployment(id=""), "", now)
            assert isinstance(put, PutService)
            written.append(put.service)
    return [*verdict.judge_writes(view, stack, written), *verdict.judge_removals(view, removed)]


def _spec_obstacles(
    view: StoreView, stack: str, spec: ServiceSpec, service: Service | None
) -> Iterator[str]:
    if service is not None and stack_of(service.spec) != stack:
        yield "a service outside the stack has this name now"
    elif service is not None and service_change_problems(service.spec, spec):
        yield "it had another mode then; remove the service first"
    for file, is_archive in dict(_missing_files(view, spec)).items():
        # The plain content under an archive's name would let the rollback begin, and no task start.
        way = "deploy that version's files" if is_archive else "create it again under this name"
        yield f"the {file} was removed; {way}"


def _missing_files(view: StoreView, spec: ServiceSpec) -> Iterator[tuple[str, bool]]:
    """Each secret and config that a spec needs and the cluster lacks, and whether it is packed."""
    container = spec.task_template.container
    for secret in container.secrets:
        if view.secrets.get(secret.secret_id) is None:
            yield f"secret {secret.secret_name}", is_unpacked(secret)
    for name in route_secrets(spec.labels).values():
        if view.secrets.by_name(name) is None:
            yield f"secret {name}", False
    for config in container.configs:
        if view.configs.get(config.config_id) is None:
            yield f"config {config.config_name}", is_unpacked(config)


def allocation_problem(view: StoreView, step: Step, steps: Sequence[Step], now: Instant) -> str:
    """Why the service cannot have its ports, networks and routes now; "" if it can.

    It may take host names from the services that the other ``steps`` change or remove.
    """
    assert step.spec is not None
    new = Service(id=step.service.id if step.service else "", spec=step.spec)

    def may_displace(other: Service, route: RouteRecord) -> bool:
        if stack_of(other.spec) == stack_of(new.spec) and is_leftover(view, other, route):
            return True
        return other.spec.name in planned_specs(steps)

    refusal = allocator.allocation_refusal(view, new, step.service, now, may_displace)
    return without_rpc_prefix(refusal.message) if refusal else ""


# --- commands -----------------------------------------------------------------------------------


def _aborts_release(service: Service, spec: ServiceSpec) -> bool:
    """Whether going back to ``spec`` only removes a release's canaries, and keeps the old tasks.

    Any other spec needs an update: an abort would stop the old tasks and the canaries together.
    """
    return service.release is not None and makes_same_containers(service.stable.spec, spec)


def command(
    view: StoreView, step: Step, rollback: Deployment, new_id: str, now: Instant
) -> ServiceWrite:
    old = step.service
    spec = step.spec
    if spec is None:
        assert old is not None
        return DeleteService(id=old.id, author=rollback.author, deployment=rollback.id)
    reason = f"the stack was rolled back to version {rollback.returns_to}"
    if old is None:
        new = Service(id=new_id, spec=spec, registry_auth=step.registry_auth)
    elif step.action in JOB_WRITES:
        assert old.job_status is not None
        new = replace(old, spec=spec, registry_auth=step.registry_auth)
        if step.action is Action.STOP_JOB:
            new = replace(new, job_status=replace(old.job_status, is_stopped=True))
    elif spec.rollback_config is not None or _aborts_release(old, spec) or stays_sidecar(step):
        new = updater.with_previous_spec(old, now, spec, reason)
        new = fallback.with_fallback(view, old, new, now)
        new = replace(new, registry_auth=step.registry_auth)
    else:
        # Docker's default for rollbacks stops tasks first; update_config says what this one needs.
        skipping_steps = replace(spec, labels=spec.labels | {PROMOTE.name: "full"})
        new = updater.with_new_spec(old, skipping_steps, view, now)
        if status := new.update_status:
            starts_first = status.starts_first or update_policy(old.spec.update_config).start_first
            budget = budget_labels(old.spec.labels) or status.budget
            status = replace(status, starts_first=starts_first, budget=budget)
            new = replace(new, update_status=status)
        if (
            rollback.author == THE_CLUSTER
            and updater.active_policy(new).failure_action == "rollback"
        ):
            # One crash in its first minute would bring back the version that has failed.
            new = replace(new, previous_spec=None, previous_registry_auth="")
        new = replace(new, registry_auth=step.registry_auth)
    return PutService(
        service=new,
        expect=old.version if old else 0,
        author=rollback.author,
        reason=reason,
        deployment=rollback.id,
        keeps_execution=step.action in JOB_WRITES,
        grants_version=grants_of(view, stack_of(spec)).version if rollback.by_deployer else None,
    )
