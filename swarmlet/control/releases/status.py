"""The status of a canary release: how a new spec starts, continues or promotes it.

:mod:`.canaries` runs its tasks, and :mod:`.analysis` decides when a step has passed.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.control.autoscaling.edits import keep_range
from swarmlet.control.task_template import has_same_endpoint, makes_same_containers
from swarmlet.errors import FailedPrecondition
from swarmlet.model import capabilities
from swarmlet.model.autoscaling import scaling_policy
from swarmlet.model.https.routes import changed_ports
from swarmlet.model.objects import Release, Service, UpdateCause, UpdateStatus, WaitCause
from swarmlet.model.quantities import format_duration
from swarmlet.model.releases import MAX_STEPS, PROMOTE, STEPS, ReleaseStep
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import SetUpdateStatus
from swarmlet.state.https.routes import needs_first_network
from swarmlet.state.stacks.undoing import project_rollback
from swarmlet.state.store import StoreView

#: The stored ``waiting`` text with which each step begins.
STARTING: Final = "the new tasks to start"
#: Docker's message of an update.
IN_PROGRESS: Final = "update in progress"


def started_status(now: Instant) -> UpdateStatus:
    """The status with which an update begins."""
    return UpdateStatus(
        state=UpdateState.UPDATING,
        started_at=now,
        cause=UpdateCause.REQUESTED,
        message=IN_PROGRESS,
        is_unproven=True,
    )


def steps_of(spec: ServiceSpec) -> tuple[ReleaseStep, ...]:
    return STEPS.get(spec.labels, ())


def current_step(service: Service) -> ReleaseStep | None:
    """The step of the release; None if there is no release, or if it has passed all steps."""
    release = service.release
    return next(iter(steps_of(service.spec)[release.step :]), None) if release else None


def step_name(service: Service) -> str:
    """The name of a release's current step, as in ``step 1 of 2 (10%)``."""
    step = current_step(service)
    if service.release is None or step is None:
        return "the last step"
    return f"step {service.release.step + 1} of {len(steps_of(service.spec))} ({step.share}%)"


def awaits_promotion(service: Service) -> bool:
    """Whether a canary release has reached a manual step, and waits for a user to promote it."""
    release = service.release
    step = current_step(service)
    return bool(release and step and step.duration is None and not release.waiting)


def at_step(release: Release, step: int) -> Release:
    """The canary release reset to the start of a step, with its traffic share unchanged."""
    starting = replace(release, wait_cause=WaitCause.STARTING, waiting=STARTING)
    return replace(starting, step=step, elapsed=0, inconclusive="")


def status_command(service: Service, release: Release | None) -> SetUpdateStatus | None:
    """The command that stores a release's state, if changed. None starts the rolling update."""
    # Older formats drop the cause of a wait: if it counted, the write would repeat for ever.
    if _without_cause(release) == _without_cause(service.release):
        return None
    status = _status_with_release(service, release)
    return SetUpdateStatus(id=service.id, expect=service.version, update_status=status)


def _without_cause(release: Release | None) -> Release | None:
    return replace(release, wait_cause=None) if release else None


def pass_step(service: Service, release: Release, *, is_tested: bool) -> SetUpdateStatus:
    """The command that advances a canary release by one step, noting if the step was untested."""
    status = _status_with_release(service, at_step(release, release.step + 1))
    if not is_tested:
        status = replace(status, untested_steps=(*status.untested_steps, release.step + 1))
    return SetUpdateStatus(id=service.id, expect=service.version, update_status=status)


def evidence_warning(status: UpdateStatus | None) -> str:
    """A warning that names the steps of the last release that passed untested, or ""."""
    if status is None or not status.untested_steps:
        return ""
    untested = dict.fromkeys(status.untested_steps)
    steps = "steps" if len(untested) > 1 else "step"
    numbers = ", ".join(map(str, untested))
    return f"{steps} {numbers} passed without evidence: no client connected to the new version"


def _status_with_release(service: Service, release: Release | None) -> UpdateStatus:
    assert service.update_status is not None
    status = replace(service.update_status, release=release, wait=None)
    return replace(status, message=_step_message(replace(service, update_status=status)))


def _step_message(service: Service) -> str:
    release = service.release
    step = current_step(service)
    if release is None or step is None:
        return IN_PROGRESS
    if release.waiting:
        return f"{step_name(service)} waits for {release.waiting}"
    if step.duration is None:
        return f"{step_name(service)} waits for promotion"
    if release.inconclusive:
        return f"{step_name(service)} cannot be judged: {release.inconclusive}"
    return f"{step_name(service)} runs for {format_duration(step.duration)}"


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about a canary release, and the commands that control it."""
    status = service.update_status
    release = service.release
    step = current_step(service)
    if status is not None and status.aborted:
        yield status.message
    if warning := evidence_warning(status):
        yield warning
    if release is None or step is None:
        return
    traffic = "requests and new connections" if view.routes.of(service.id) else "new connections"
    yield f"the new version gets {release.share}% of {traffic} in {step_name(service)}"
    if step.duration is not None and release.elapsed:
        passed = format_duration(release.elapsed // SECOND * SECOND)
        yield f"at least {passed} of {format_duration(step.duration)} have passed"
    if release.figures:
        yield release.figures
    if release.waiting:
        yield f"to skip all steps: swarmlet service promote --full {service.spec.name}"
    else:
        yield f"to go on now: swarmlet service promote {service.spec.name}"
    undo = project_rollback(view, service) or f"swarmlet service rollback {service.spec.name}"
    yield f"to go back: {undo}"


# --- a new spec ---------------------------------------------------------------------------------


def without_promotion(spec: ServiceSpec) -> ServiceSpec:
    """The spec without the promote label, which is a command and is not stored."""
    return replace(spec, labels={k: v for k, v in spec.labels.items() if k != PROMOTE.name})


def follow_update(old: Service, new: Service, view: StoreView, now: Instant) -> Service:
    """Start, continue or end a canary release for an update. Raises FailedPrecondition."""
    promotion = PROMOTE.read(new.spec.labels)
    if not (old.release or promotion or steps_of(new.spec)):
        return new
    # If the label were stored, every later update would promote again.
    new = replace(new, spec=without_promotion(new.spec))
    same_version = makes_same_containers(old.spec, new.spec)
    if promotion == "next":
        _require_promotable(old, same_version=same_version)
    new = _with_stable_as_previous(old, new, same_version=same_version)

    if old.release and same_version:
        # Scaling or a changed label must not send the release back to its first step.
        new = replace(new, update_status=old.update_status)
        release = _continued_release(old.release, old.spec, new.spec, promotion)
    elif promotion is None and _needs_release(old, new.spec, view):
        new = replace(new, update_status=started_status(now))
        release = at_step(Release(stable_version=old.stable.spec_version), 0)
    elif old.release:
        # The release ends without steps. Its canaries are left to a rolling update.
        return replace(new, update_status=started_status(now))
    else:
        return new
    has_steps_left = release.step < len(steps_of(new.spec))
    if has_steps_left:  # skipping them must stay possible: it is the way out of these refusals
        _require_possible(old, new.spec, view)
    return replace(new, update_status=_status_with_release(new, release))


def _with_stable_as_previous(old: Service, new: Service, *, same_version: bool) -> Service:
    """The updated service with the stable version as its previous spec, until a release is over.

    Otherwise any change on the way, even a promotion, would make the untested version the previous
    one, and a rollback would lead to it.
    """
    is_rolling = old.update_status is not None and old.update_status.state is UpdateState.UPDATING
    is_under_way = old.release or (same_version and is_rolling)
    if old.previous_spec is None or not is_under_way:
        return new
    # A rollback undoes the version, and not the scaling that was done meanwhile.
    stable = replace(old.previous_spec, mode=new.spec.mode)
    if same_version:
        stable = keep_range(old.spec, new.spec, stable)
    return replace(new, previous_spec=stable, previous_registry_auth=old.previous_registry_auth)


def _needs_release(old: Service, spec: ServiceSpec, view: StoreView) -> bool:
    """Whether an update is a canary release: it has steps, and an old version can serve."""
    if not steps_of(spec) or makes_same_containers(old.stable.spec, spec):
        return False
    if not spec.is_global and not (old.spec.replicas and spec.replicas):
        scaling = scaling_policy(old.spec)  # a sleeping version may start again, a stopped one not
        return bool(spec.replicas and scaling and scaling.sleeps)
    return bool(old.release) or any(task.running_at for task in view.tasks_of_service(old.id))


def _continued_release(
    release: Release, old: ServiceSpec, new: ServiceSpec, promotion: str | None
) -> Release:
    steps = steps_of(new)
    if promotion == "full" or not steps:
        return at_step(release, MAX_STEPS)
    if steps != steps_of(old):
        return replace(at_step(release, 0), share=min(release.share, steps[0].share))
    return at_step(release, release.step + 1) if promotion else release


def _require_promotable(service: Service, *, same_version: bool) -> None:
    name = service.spec.name
    release = service.release
    if release is None or not same_version:
        raise FailedPrecondition(f"service {name} has no release of this version to promote")
    if release.waiting:
        raise FailedPrecondition(
            f"service {name} cannot be promoted yet: {_step_message(service)}",
            advice=f"try again later, or skip all steps: swarmlet service promote --full {name}",
        )


def _require_possible(old: Service, new: ServiceSpec, view: StoreView) -> None:
    skip = f"or skip the steps with the label {PROMOTE.name}=full"
    if not view.supports(capabilities.CANARY_RELEASES):
        raise FailedPrecondition(
            f"{STEPS.name}: a manager with an older release of swarmlet cannot update in steps",
            advice=f"upgrade swarmlet on all managers, {skip}",
        )
    has_other_routing = changed_ports(old.spec, new) or needs_first_network(view, old, new)
    if has_other_routing or not has_same_endpoint(old.spec, new):
        raise FailedPrecondition(
            f"service {new.name}: both versions of a release need the same ports and networks",
            advice=f"change them in an update of their own before or after the release, {skip}",
        )
