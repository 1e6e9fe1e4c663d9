"""Couples the updates of a main service and its sidecars, so that a group has one version.

A sidecar's update that overlaps its main service's is marked ``with_main``. From then on, only new
main tasks get the new sidecar, a sidecar failure fails both updates, and both roll back together.
"""

from typing import Final

from msgspec.structs import replace

from swarmlet.control import updater
from swarmlet.control.health import health_of
from swarmlet.control.outcomes import incidents, outage_grace, proof
from swarmlet.control.outcomes.updates import is_too_many
from swarmlet.control.releases.status import steps_of
from swarmlet.model import capabilities
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.kept_containers import restarted
from swarmlet.model.objects import THE_CLUSTER, Service, Task
from swarmlet.model.sidecars import is_companion
from swarmlet.model.specs import decode_spec, stack_of
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, DeleteService, PutService, SetUpdateStatus
from swarmlet.state.sidecars import main_of, sidecars_of
from swarmlet.state.stacks.deployments import is_same_version, latest
from swarmlet.state.store import StoreView

#: How long a client that writes a stack may take from a sidecar to its main service.
MAIN_FOLLOWS: Final = 10 * SECOND

_FORWARD: Final = frozenset({UpdateState.UPDATING, UpdateState.PAUSED})


def _update_state(service: Service) -> UpdateState | None:
    return service.update_status.state if service.update_status else None


def is_with_main(sidecar: Service) -> bool:
    """Whether a sidecar's open update is part of an update of its main service."""
    status = sidecar.update_status
    return status is not None and status.with_main and status.state in _FORWARD


def is_tried_with(sidecar: Service, main: Service) -> bool:
    """Whether a sidecar's running or recent update succeeds or fails with its main service's."""
    own = sidecar.update_status
    mains = main.update_status
    if own is None or mains is None or not sidecar.is_on_trial:
        return is_with_main(sidecar)
    # An automatic rollback keeps the time of its update. A later update stands for itself.
    return own.with_main and mains.started_at < own.completed_at


def release_owner(view: StoreView, service: Service) -> Service:
    """The service whose release a service takes part in: its main service, or itself."""
    return (main_of(view, service) if is_with_main(service) else None) or service


def is_being_deployed(view: StoreView, service: Service) -> bool:
    """Whether more services of a service's stack may be about to change."""
    last = latest(view, stack_of(service.spec))
    return last is not None and (last.inferred or last.state is DeploymentState.APPLYING)


def needs_new_groups(view: StoreView, sidecar: Service, main: Service) -> bool:
    """Whether a sidecar's update must replace the main tasks too, and has not begun to.

    A canary release needs new groups as canaries, and a companion must outlive its main task.
    """
    is_alone = _update_state(sidecar) is UpdateState.UPDATING and not is_with_main(sidecar)
    can_update_main = not (main.spec.is_job or main.is_paused)
    is_possible = can_update_main and view.supports(capabilities.JOINT_SIDECAR_UPDATES)
    return (
        is_alone and is_possible and bool(steps_of(main.spec) or is_companion(sidecar.spec.labels))
    )


def replace_groups(view: StoreView, sidecar: Service, main: Service, now: Instant) -> PutService:
    """The command that replaces the tasks of a main service, as a restart does."""
    new = updater.with_new_spec(main, restarted(main.spec), view, now)
    reason = f"its sidecar {sidecar.spec.name} has changed"
    return PutService(service=new, expect=main.version, author=THE_CLUSTER, reason=reason)


def follow(view: StoreView, sidecar: Service, main: Service, now: Instant) -> AnyCommand | None:
    """The command that joins the two updates, or rolls one back along with the other."""
    status = sidecar.update_status
    state = _update_state(main)
    if not view.supports(capabilities.JOINT_SIDECAR_UPDATES):
        return None
    if state in updater.ROLLBACK_STATES and _came_with_undone(view, sidecar, main):
        return DeleteService(id=sidecar.id, author=THE_CLUSTER)
    if status is None:
        return None
    if not status.with_main:
        joined = replace(status, with_main=True)
        command = SetUpdateStatus(id=sidecar.id, expect=sidecar.version, update_status=joined)
        return command if status.state is state is UpdateState.UPDATING else None
    if is_tried_with(sidecar, main) and state in updater.ROLLBACK_STATES:
        return updater.UpdateStep(sidecar, now, view=view).roll_back_with(main)
    is_left = (state in _FORWARD or main.is_on_trial) and main.spec_version < sidecar.spec_version
    follows = is_left and status.state in updater.ROLLBACK_STATES
    return updater.UpdateStep(main, now, view=view).roll_back_with(sidecar) if follows else None


def awaited_member(view: StoreView, service: Service, now: Instant) -> Service | None:
    """Another service of the group, if its rollback may still undo the update of ``service``.

    ``service`` is a main service or a sidecar. Its update must stay open meanwhile.
    """
    main = main_of(view, service) or service
    is_sidecar = service.id != main.id
    if is_sidecar and not is_tried_with(service, main):
        return None
    for other in sidecars_of(view, main):
        if other.id != service.id and _may_take_main_back(view, other, main, now):
            return other
    return main if is_sidecar and outage_grace.is_undecided(main, now) else None


def _may_take_main_back(view: StoreView, sidecar: Service, main: Service, now: Instant) -> bool:
    """Whether a sidecar's update may yet fail after an outage, or has just been rolled back.

    The main service follows one decision later, which it cannot do once its own update is final.
    """
    if is_tried_with(sidecar, main) and outage_grace.is_undecided(sidecar, now):
        return True
    command = follow(view, sidecar, main, now)
    return isinstance(command, PutService) and command.service.id == main.id


def fail_main(view: StoreView, main: Service, failed: Task, now: Instant) -> list[AnyCommand]:
    """The failure action of a main service whose update includes a sidecar that has failed."""
    if not proof.can_fail(main):
        return []
    step = updater.UpdateStep(main, now, view=view)
    previous = step.service.previous_spec
    if previous and is_same_version(previous, main.spec):
        step.policy = replace(step.policy, failure_action="rollback")  # only the sidecar changed
    return [step.fail(failed)] if is_too_many(step.policy, 1, 1) else []


def is_broken(view: StoreView, sidecar: Service) -> bool:
    """Whether a sidecar keeps its groups from serving: no task runs, or it has an incident."""
    if not any(task.is_up for task in view.active_tasks(sidecar.id)):
        return True
    return bool(incidents.present(view, sidecar, health_of(view, sidecar).reasons))


def _came_with_undone(view: StoreView, sidecar: Service, main: Service) -> bool:
    """Whether a broken sidecar came with a version of its main service that was since undone."""
    last = latest(view, stack_of(sidecar.spec))
    if last is None or last.state is DeploymentState.SUCCEEDED or last.is_rollback:
        return False
    own = last.changes.get(sidecar.spec.name)
    mains = last.changes.get(main.spec.name)
    written = decode_spec(mains.after) if own and mains and not own.before else None
    is_undone = written is not None and not is_same_version(written, main.spec)
    return is_undone and is_broken(view, sidecar)
