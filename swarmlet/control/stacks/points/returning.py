"""The first steps of a rollback with data: fetch all volumes, stop the stack, replace them all.

The restores are the usual ones. They only wait for each other before they replace anything, so a
bucket that is away cannot leave the uploads of yesterday beside the rows of today.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from swarmlet.control.stacks import conditions
from swarmlet.control.stacks.points.restores import restores_to
from swarmlet.control.volumes import operations
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import Service
from swarmlet.model.return_points import DataReturn, PointState, ReturnPhase
from swarmlet.model.schedules.labels import is_unscheduled_job
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.records import (
    OperationKind,
    OperationPhase,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.state.commands import AdvanceReturn, AnyCommand, ReplaceVolumeGroups, SetStopped
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import has_completed, may_run


class RunningReturn:
    """What is left to do for the data of a rollback, in one state of the cluster."""

    def __init__(self, view: StoreView, stack: str, version: Deployment, data: DataReturn) -> None:
        self._view = view
        self._stack = stack
        self._version = version
        self._data = data
        groups = filter(None, map(view.volumes.get, data.volumes))
        self._groups = list({group.id: group for group in groups}.values())

    def decide(self) -> AnyCommand | None:
        """The next command. Raises FailedPrecondition if the data cannot return as a whole."""
        recovery = self._view.recovery
        if recovery is not None and self._version.started_at < recovery.began_at:
            # Nobody has agreed to give up the data that the recovery has brought back.
            raise FailedPrecondition("the cluster was restored from a backup")
        if self._data.phase is ReturnPhase.INSTALLING:
            return self._next_stop() or self._finish()
        try:
            return self._request() if self._data.phase is ReturnPhase.ASKED else self._install()
        except FailedPrecondition as error:
            raise FailedPrecondition(f"{error.message}; no data was replaced") from error

    def describe_wait(self) -> str:
        if self._data.phase is ReturnPhase.INSTALLING:
            waiting = [group for group in self._groups if not self._is_replaced(group)]
            failures = filter(None, map(self._failure_of, waiting))
            return next(failures, "replacing the data")
        if not all(map(self._fetched, self._groups)):
            return "preparing the earlier data, while the services run"
        if jobs := conditions.running_migrations(self._view, self._stack):
            return f"waiting for the end of {jobs[0]}; to cut it short: swarmlet stop {jobs[0]}"
        return "stopping the services"

    # --- before anything is replaced --------------------------------------------------------------

    def _request(self) -> AdvanceReturn:
        point = self._view.return_points.get(self._data.point)
        if point is None or point.state is not PointState.READY:
            raise FailedPrecondition("its point has been removed")
        restores = restores_to(self._view, point, self._version.id)
        if restores.names != self._data.volumes:
            raise FailedPrecondition("its volumes have changed since the command")
        return self._advance(replace(self._data, phase=ReturnPhase.FETCHING), restores.groups)

    def _install(self) -> AnyCommand | None:
        for group in self._groups:
            if group.requested is None or group.requested.request_id != self._version.id:
                cancelled = f"the restore of {group.title} was cancelled"
                raise FailedPrecondition(self._failure_of(group) or cancelled)
        fetched = list(filter(None, map(self._fetched, self._groups)))
        if len(fetched) < len(self._groups):
            return None
        if differing := {name for op in fetched for name in op.names} ^ set(self._data.volumes):
            raise FailedPrecondition(f"the earlier data does not fit volume {min(differing)}")
        if any(op.target != g.primary for op, g in zip(fetched, self._groups, strict=True)):
            raise FailedPrecondition("a volume has changed its node meanwhile")
        if conditions.running_migrations(self._view, self._stack):
            return None
        if stop := self._next_stop():
            return stop
        # A service without a volume would go on with the new program, and write to the old data.
        tasks = (task for each in self._services() for task in self._view.tasks_of_service(each.id))
        if any(task.is_active or may_run(self._view, task) for task in tasks):
            return None
        installing = map(operations.begin_install, self._groups, fetched)
        data = replace(self._data, phase=ReturnPhase.INSTALLING, installs_since=self._view.index)
        return self._advance(data, installing)

    def _fetched(self, group: VolumeGroup) -> VolumeOperation | None:
        own = (op for op in group.operations if op.request_id == self._version.id)
        return next((op for op in own if op.phase is OperationPhase.FETCHED), None)

    def _services(self) -> list[Service]:
        """Those that may run. A sidecar follows its main service."""
        return [
            service
            for service in stack_services(self._view, self._stack)
            if not is_sidecar(service.spec)
            if not (is_unscheduled_job(service.spec) and has_completed(self._view, service))
        ]

    def _next_stop(self) -> SetStopped | None:
        running = [each for each in self._services() if each.id not in self._view.stopped]
        if not running:
            return None
        first = min(running, key=lambda service: service.spec.name)
        return SetStopped(id=first.id, is_stopped=True, for_job=True)

    # --- the replacement --------------------------------------------------------------------------

    def _is_replaced(self, group: VolumeGroup) -> bool:
        return group.restored_as >= self._data.installs_since and not group.incomplete

    def _finish(self) -> AdvanceReturn | None:
        waiting = [group for group in self._groups if not self._is_replaced(group)]
        if any(op.request_id == self._version.id for g in waiting for op in g.operations):
            return None  # an install is tried until it succeeds, or its node is given up
        lost = {name for group in waiting for name in group.names}
        lost.update(name for name in self._data.volumes if self._view.volumes.get(name) is None)
        if lost:
            raise FailedPrecondition(
                f"volume {' + '.join(sorted(lost))} has not returned, so the services stay stopped"
            )
        ended = ((group, group.result(OperationKind.RESTORE)) for group in self._groups)
        results = tuple(f"{group.title}: {result.message}" for group, result in ended if result)
        return self._advance(replace(self._data, phase=ReturnPhase.RETURNED, results=results), ())

    def _failure_of(self, group: VolumeGroup) -> str:
        own = (each for each in group.outcomes if each.request_id == self._version.id)
        return next((f"{group.title}: {each.message}" for each in own if each.failures), "")

    def _advance(self, data: DataReturn, changed: Iterable[VolumeGroup]) -> AdvanceReturn:
        groups = tuple(changed)
        write = ReplaceVolumeGroups(expect={g.id: g.version for g in groups}, groups=groups)
        return AdvanceReturn(
            stack=self._stack,
            id=self._version.id,
            expect=self._version.version,
            data=data,
            groups=write if groups else None,
        )
