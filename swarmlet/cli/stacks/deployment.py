"""Registers a ``stack deploy`` with the cluster, reports its progress, and explains failures."""

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.api_objects import ApiService, ApiTask, decode
from swarmlet.cli.common.loosening import warn_of_loosened_guards
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.tasks import fetch_tasks
from swarmlet.cli.errors import DidNotConverge, rewrite_docker_message
from swarmlet.cli.service.wait import ServiceDidNotConverge, print_failure_log
from swarmlet.cli.stacks import rollback
from swarmlet.cli.stacks.commands import list_stack_services
from swarmlet.cli.stacks.history import stack_path
from swarmlet.cli.stacks.idempotent import Created
from swarmlet.client.api import RemoteError, encode_filters
from swarmlet.display.cells import ENDED
from swarmlet.display.changes import OPEN_STATES
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model import older_texts
from swarmlet.model.objects import UpdateState
from swarmlet.model.paths import name_first
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_reports import DeploymentProgress, DeploymentReport, RollbackPlan
from swarmlet.model.stacks import Action, DeploymentState

#: Seconds between heartbeats while services are being sent. The leader tolerates three periods.
HEARTBEAT: Final = 10.0

#: The maximum number of services that an error names; the others are counted.
_MAX_NAMES: Final = 20

_ROLLBACK_STATES: Final = frozenset(
    {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED}
)

#: The states of a version that is worth returning to.
_GOOD_STATES: Final = frozenset({DeploymentState.SUCCEEDED, DeploymentState.UNRECORDED})


class RecordedDeployment:
    """The cluster's record of one ``stack deploy``. ``id`` is "" if the managers are too old."""

    def __init__(self, app: App, stack: str, *, atomic: bool) -> None:
        self.id = ""
        #: The services that were updated, for a cluster that keeps no history.
        self.updated: list[str] = []
        #: The specs that were sent, to say which of their guards a rollback takes away.
        self.written: dict[str, ServiceSpec] = {}
        self._app = app
        self.stack = stack
        self.atomic = atomic
        self._services: Sequence[str] = ()
        self._is_applying = True
        self._recorded_failure: DidNotConverge | None = None
        self._reported_at = app.monotonic()

    @property
    def query(self) -> Mapping[str, str]:
        """The query parameters that make a write of a service part of this deployment."""
        return {"deployment": self.id} if self.id else {}

    @property
    def _path(self) -> str:
        return stack_path(self.stack, f"deployments/{self.id}")

    def begin(
        self, services: Sequence[str], obsolete: Sequence[str], timeout: float | None
    ) -> None:
        """Register the deployment. If it succeeds, the ``obsolete`` services will be removed.

        Raises FailedPrecondition if it is atomic and the managers are too old for that.
        """
        self._services = services
        body = {
            "Services": services,
            "Obsolete": obsolete,
            "Atomic": self.atomic,
            "Timeout": int((timeout or 0) * 1e9),
        }
        try:
            self.id = Created(self._app.client.post(stack_path(self.stack, "deployments"), body)).id
        except RemoteError as error:
            if error.status not in {404, 501}:
                raise
            if self.atomic:
                raise FailedPrecondition(
                    "a manager with an older release of swarmlet cannot take a deployment back; "
                    "no service was changed",
                    advice="upgrade swarmlet on all managers, or deploy with --no-atomic",
                ) from error

    def check(self) -> None:
        """Send a heartbeat if due. Raises DidNotConverge if an atomic deployment has failed."""
        if self._is_applying and self._app.monotonic() - self._reported_at > HEARTBEAT:
            self._report(DeploymentState.APPLYING)
        record = self._fetch() if self.atomic else None
        if record is None:
            return
        if record.state == DeploymentState.FAILED:
            self._recorded_failure = self._failure_of(record)
            raise self._recorded_failure
        if record.state == DeploymentState.SUPERSEDED:
            raise DidNotConverge(f"somebody else changed {self.stack} during this deployment")

    def _failure_of(self, record: DeploymentReport) -> ServiceDidNotConverge:
        return ServiceDidNotConverge(self._failed_service(record), record.message)

    def _failed_service(self, record: DeploymentReport) -> str:
        if record.failed_service is None:
            return older_texts.service_blamed_by_deployment(record.message, self._services)
        return record.failed_service

    def mark_sent(self) -> None:
        """Report that all services are written, so the deployment continues without this client."""
        self._is_applying = False
        self._confirm(DeploymentState.CONVERGING)

    def mark_succeeded(self) -> None:
        """Report that all services run. Raises DidNotConverge if the cluster disagrees."""
        if self._confirm(DeploymentState.SUCCEEDED):
            return
        record = self._fetch()
        if record is not None and record.state == DeploymentState.SUPERSEDED:
            self._app.warn(
                f"somebody else changed {self.stack} during this deployment, so it may have "
                f"services of both; {self._history_advice}"
            )

    def _confirm(self, state: DeploymentState) -> bool:
        """Report a state, and return whether the cluster has recorded it. Raises DidNotConverge."""
        # The cluster refuses the report of a deployment that is superseded or being taken back,
        # so only a refusal is worth another round trip.
        if self.id and next(poll(self._app, lambda: self._send(state))):
            return True
        self.check()
        return False

    def _send(self, state: DeploymentState, message: str = "", failed_service: str = "") -> bool:
        """Send the deployment's state to the cluster; return whether it was accepted."""
        self._reported_at = self._app.monotonic()
        body = {"State": state, "Message": message}
        if failed_service:
            body["FailedService"] = failed_service
        try:
            self._app.client.post(self._path, body)
        except RemoteError as error:
            if error.status == 503:
                raise
            return False
        return True

    def _report(self, state: DeploymentState, message: str = "", failed_service: str = "") -> None:
        with suppress(SwarmletError):
            if self.id:
                self._send(state, message, failed_service)

    def _fetch(self) -> DeploymentProgress | None:
        """Fetch the deployment's record; None if it is unavailable."""
        with suppress(SwarmletError):
            return rollback.find_deployment(self._app, self.stack, self.id) if self.id else None
        return None

    # -- failures ----------------------------------------------------------------------------------

    @contextmanager
    def explaining_failure(self, *, is_default_timeout: bool) -> Generator[None]:
        """Report an error in the block to the cluster, and add the stack's state to the error."""
        try:
            yield
        except KeyboardInterrupt:
            self._explain_interruption()
            raise
        except SwarmletError as error:
            record = self._fetch()
            if record is not None and error is self._recorded_failure:
                self._print_failed_log(record)
            if is_default_timeout and self._leaves_release_running(record, error):
                # A release may take hours. To report a failure now would roll it back, although
                # the user has set no time limit.
                _add_outcome(
                    error, "the release goes on, and the cluster takes all back if it fails"
                )
                raise
            self._report_failure(error)
            is_refused = self.atomic and isinstance(error, RemoteError)
            if is_refused and record is not None and record.state == DeploymentState.FAILED:
                # The cluster was first: its rollback removed a service, or refused a write. That
                # error would hide the failure that began the rollback.
                cause = self._failure_of(record)
                self._print_failed_log(record)
                self._explain(cause)
                raise cause from error
            self._explain(error)
            raise

    def _explain_interruption(self) -> None:
        if self._is_applying:
            self._report(DeploymentState.FAILED, "it was interrupted before it sent all services")
        if self.atomic:
            condition = "" if self._is_applying else " if a service fails"
            self._app.note(f"the cluster takes the deployment back{condition}")
        elif self._is_applying:
            undo = f", or undo it: swarmlet stack rollback {self.stack}" if self.id else ""
            self._app.note(f"not all services were sent; repeat the command{undo}")

    def _leaves_release_running(
        self, record: DeploymentProgress | None, error: SwarmletError
    ) -> bool:
        """Whether the wait ended during a release that the cluster can finish on its own."""
        if record is None or not record.in_release:
            return False
        return self.atomic and not self._is_applying and isinstance(error, DidNotConverge)

    def _report_failure(self, error: SwarmletError) -> None:
        message = rewrite_docker_message(": ".join(filter(None, (error.message, error.why))))
        service = error.service if isinstance(error, ServiceDidNotConverge) else ""
        self._report(DeploymentState.FAILED, message, service)

    def _print_failed_log(self, record: DeploymentReport) -> None:
        """Print the end of the log of a task whose failure the cluster saw before this client."""
        service = self._failed_service(record)
        if not service or record.started_at is None:
            return
        started_at = datetime.fromisoformat(record.started_at)
        with suppress(SwarmletError):
            tasks = fetch_tasks(self._app, encode_filters(service=[service]))
            ended = (task for task in tasks if task.error or task.desired_state in ENDED)
            # The log of an older task would blame the version that worked.
            own = (task for task in ended if datetime.fromisoformat(task.created_at) >= started_at)
            print_failure_log(self._app, (task.id for task in sorted(own, key=_log_rank)))

    def _explain(self, error: SwarmletError) -> None:
        try:
            if not self.id:
                self._explain_without_history(error)
                return
            record = rollback.find_deployment(self._app, self.stack, self.id)
            if record is not None and record.state == DeploymentState.FAILED:
                explain = self._explain_rollback if self.atomic else self._explain_leftovers
                explain(error, record.version)
            elif self.atomic:
                _add_outcome(error, "nothing was taken back", self._history_advice)
        except SwarmletError:
            advice = self._history_advice if self.id else ""
            _add_outcome(error, f"the state of {self.stack} is not known", advice)

    def _explain_without_history(self, error: SwarmletError) -> None:
        documents = list_stack_services(self._app, self.stack) if self.updated else []
        changed = [
            service.spec.name
            for service in decode(documents, list[ApiService])
            if service.spec.name in self.updated
            and service.update_status.state not in _ROLLBACK_STATES
        ]
        undo = "; ".join(f"swarmlet service rollback {name}" for name in changed)
        _add_outcome(error, _stays_changed(changed), undo and f"to undo that: {undo}")

    @property
    def _history_advice(self) -> str:
        return f"see swarmlet stack history {self.stack}"

    def _explain_leftovers(self, error: SwarmletError, version: int) -> None:
        history = rollback.list_deployments(self._app, self.stack)
        good = (entry.version for entry in history if entry.state in _GOOD_STATES)
        target = next((number for number in good if number < version), version - 1)
        plan = rollback.request(self._app, self.stack, target, dry_run=True)
        changed = plan.services(Action.UPDATE, Action.CREATE, Action.REMOVE)
        if not changed:
            _add_outcome(error, rollback.describe_jobs(plan))
            return
        undo = f"rollback --to {target}" if target else "rm"
        _add_outcome(
            error,
            _stays_changed(changed),
            f"to undo the deployment: swarmlet stack {undo} {self.stack} ({rollback.LIMITS})",
        )

    def _explain_rollback(self, error: SwarmletError, version: int) -> None:
        """Wait for the rollback of a failed atomic deployment, and add its outcome to the error."""
        app = self._app
        stack = self.stack
        app.note(f"{stack}: version {version} failed; taking it back")
        if isinstance(error, DidNotConverge):  # its advice is for a service that stays as it is
            error.advice = "correct the cause, and deploy again"
        undo = rollback.wait_for_successor(app, stack, version)
        target = undo.returns_to
        if target is None:
            _add_outcome(
                error, "another deployment began before it was taken back", self._history_advice
            )
            return
        outcome = rollback.follow(app, stack, undo.id, timeout=None)
        if outcome.state in OPEN_STATES:
            result = "it is taken back when its stopped services start"
            _add_outcome(error, result, f"swarmlet stack start {stack}")
            return
        if outcome.state != DeploymentState.SUCCEEDED:
            failure = outcome.message or "another deployment began"
            _add_outcome(error, f"taking it back failed too: {failure}", self._history_advice)
            return
        plan = rollback.request(app, stack, target, dry_run=True)
        for warning in _warnings_with_guards_kept(plan):
            app.warn(warning)
        self._warn_of_guards_taken_back()
        if target:
            result = f"{stack} is back at version {target}"
            rest = f"swarmlet stack ps {stack} shows the tasks"
        else:
            result = "its services were removed"
            rest = f"swarmlet stack rm {stack} removes what is left"
        _add_outcome(error, f"{result}; {rollback.describe_jobs(plan) or rollback.LIMITS}", rest)

    def _warn_of_guards_taken_back(self) -> None:
        members = decode(list_stack_services(self._app, self.stack), list[ApiService])
        restored = [member.spec for member in members if member.spec.name in self.written]
        written = self.written.values()
        warn_of_loosened_guards(self._app, written, restored, when="after the rollback, ")


def _log_rank(task: ApiTask) -> tuple[bool, datetime, str]:
    """Order tasks so that the last has the most useful log.

    A task that has exited says more than one that was stopped for starting too slowly.
    """
    has_exited = task.status.state in ("failed", "complete")
    return has_exited, datetime.fromisoformat(task.created_at), task.id


def _warnings_with_guards_kept(plan: RollbackPlan) -> list[str]:
    """A plan's warnings for an automatic rollback, which keeps the guards that the plan drops."""
    if plan.dropped_guards is None:
        return list(map(older_texts.warning_with_guard_kept, plan.warnings))
    kept = {g.warning: f"{g.route} stays guarded by {g.guard}" for g in plan.dropped_guards}
    return [kept.get(warning, warning) for warning in plan.warnings]


def _stays_changed(names: Sequence[str]) -> str:
    verb = "stays" if len(names) == 1 else "stay"
    return f"{name_first(names, _MAX_NAMES)} {verb} changed" if names else ""


def _add_outcome(error: SwarmletError, outcome: str, advice: str = "") -> None:
    """Add the state of the stack, and advice, to an error."""
    error.outcome = outcome
    error.advice = "; ".join(filter(None, (error.advice, advice)))
