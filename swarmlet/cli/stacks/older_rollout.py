"""Deploys a stack step by step from this computer, for managers of swarmlet 0.5 and older.

They cannot carry out a plan, and those of 0.6 no large one. So the command writes each service
itself, judges its health, and reports its progress. Such a deployment stops when the command does,
and others may overtake it.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import takewhile
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.output import print_warnings
from swarmlet.cli.common.polling import poll, retry_on_conflict
from swarmlet.cli.common.services import (
    advised_command,
    fetch_service,
    list_stack_services,
    set_stopped,
    write_service,
)
from swarmlet.cli.errors import DidNotConverge, rewrite_docker_message
from swarmlet.cli.service import registry
from swarmlet.cli.service.convergence import ServiceProgress, fetch_progress
from swarmlet.cli.service.wait import (
    ServiceDidNotConverge,
    StillStarting,
    has_run_for,
    in_release,
    wait_for_convergence,
)
from swarmlet.cli.stacks import idempotent, rollback
from swarmlet.cli.stacks.aftermath import Aftermath, add_outcome, stays_changed
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.effects import find_effects
from swarmlet.cli.stacks.failed_log import print_failed_log
from swarmlet.cli.stacks.secrets import list_stack_files, remove_files
from swarmlet.cli.stacks.wanted import PreparedStack
from swarmlet.cli.stacks.watching import Outcome
from swarmlet.client.api import RemoteError, is_unsupported, quote_segment
from swarmlet.client.typed import ask, decode, find
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model import older_texts
from swarmlet.model.api.docker.base import Created
from swarmlet.model.api.docker.services import ApiService, EditableService
from swarmlet.model.api.stacks import (
    BEGIN_DEPLOYMENT,
    NEEDED_FILES,
    REPORT_PROGRESS,
    DeploymentBody,
    DeploymentProgress,
    DeploymentReport,
    ProgressBody,
    ReportedState,
)
from swarmlet.model.dependencies import Dependency, DependencyCondition, deployment_stages
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.https.routes import route_secrets
from swarmlet.model.notices import NoticeCause
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_dialect import stack_command
from swarmlet.model.stack_planning.deployment import PlannedDeployment
from swarmlet.model.stack_planning.reruns import has_final_exit
from swarmlet.model.stack_planning.updates import ServiceUpdate
from swarmlet.model.stack_plans import Goal
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import utc_now
from swarmlet.stack.references import SECRET

#: Seconds for which new tasks must keep running, and which a started service has to become healthy.
_STEADY: Final = 2.0
_PATIENCE: Final = 20.0

#: Seconds between heartbeats while services are being sent. The leader tolerates three periods.
HEARTBEAT: Final = 10.0

_ROLLBACK_STATES: Final = frozenset(
    {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED}
)

#: The conditions of ``depends_on``, the strictest last.
_ORDER: Final = (
    DependencyCondition.STARTED,
    DependencyCondition.HEALTHY,
    DependencyCondition.COMPLETED,
)


def roll_out(
    app: App, name: str, change: PreparedStack, plan: PlannedDeployment, options: DeployOptions
) -> Outcome:
    """Carry out a deployment's plan. Raises SwarmletError."""
    record = RecordedDeployment(app, name, atomic=change.wanted.atomic)
    names = [step.service for step in plan.steps]
    in_the_way = list(takewhile(lambda name: name not in plan.services, names))
    pruned = [name for name in names[len(in_the_way) :] if name not in plan.services]
    last = plan.report.obsolete
    if not options.is_brief or any(each.needs_write for each in plan.services.values()):
        to_run = [key for key, each in plan.services.items() if not each.is_idle]
        record.begin(to_run, last, options.timeout)
    rollout = Rollout(app, record, change.desired, plan, options)

    def remove(names: Sequence[str]) -> None:
        _remove(app, record, {name: change.existing[name] for name in names})

    with record.explaining_failure(is_default_timeout=options.is_default_timeout):
        remove(in_the_way)
        ids = rollout.run()
        remove(pruned)
        record.mark_sent()
        if options.goal is Goal.WRITTEN:
            return Outcome([], [], [])
        follow = stack_command(name, (each.spec for each in change.desired.values()), "ps")
        unsettled = []
        if options.goal is Goal.STARTED:  # the cluster alone then decides on the version
            patience = Patience(app, _PATIENCE)
            statuses = patience.wait(rollout, ids, follow=follow)
            unsettled = [status for status in statuses if not patience.has_settled(status)]
        else:
            statuses = rollout.wait(ids, follow=follow)
            if not in_release(statuses):
                remove(last)
                record.mark_succeeded()
    deployed = list_stack_services(app, name)
    _prune_files(app, name, deployed)
    return Outcome(statuses, unsettled, deployed)


def _remove(
    app: App, record: "RecordedDeployment", obsolete: Mapping[str, EditableService]
) -> None:
    for name, service in obsolete.items():
        path = f"/services/{quote_segment(service.details.id)}"
        if idempotent.remove_if_present(app.client, path, record.query):
            app.note(f"service {name}  removed")


def _prune_files(app: App, stack: str, services: Sequence[ApiService]) -> None:
    """Remove the versions of secrets and configs that no service, rollback or backup needs."""
    files = list_stack_files(app, stack)
    if not files:
        return
    # Only the manager knows the files of backups, and of the versions in the stack's history.
    used_ids = set(find(app.client, NEEDED_FILES, name=stack) or ())
    of_routes: set[str] = set()
    for service in services:
        # Without the files of the previous spec, ``service rollback`` would fail.
        for spec in service.specs:
            used_ids.update(secret.secret_id for secret in spec.task_template.container.secrets)
            used_ids.update(config.config_id for config in spec.task_template.container.configs)
            of_routes.update(route_secrets(spec.labels).values())
    for file in files:
        is_used = file.id in used_ids or (file.kind == SECRET and file.name in of_routes)
        if file.is_version and not is_used and not file.is_memory:
            with suppress(RemoteError):  # a service outside the stack uses it
                remove_files(app, [file])


# --- the record in the history --------------------------------------------------------------------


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

    def begin(
        self, services: Sequence[str], obsolete: Sequence[str], timeout: float | None
    ) -> None:
        """Register the deployment. If it succeeds, the ``obsolete`` services will be removed.

        Raises FailedPrecondition if it is atomic and the managers are too old for that.
        """
        self._services = services
        body = DeploymentBody(
            services=tuple(services),
            obsolete=tuple(obsolete),
            atomic=self.atomic,
            timeout=int((timeout or 0) * 1e9),
        )
        try:
            self.id = ask(self._app.client, BEGIN_DEPLOYMENT, body, name=self.stack).id
        except RemoteError as error:
            if not is_unsupported(error):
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
            self._report("applying")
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
        self._confirm("converging")

    def mark_succeeded(self) -> None:
        """Report that all services run. Raises DidNotConverge if the cluster disagrees."""
        if self._confirm("succeeded"):
            return
        record = self._fetch()
        if record is not None and record.state == DeploymentState.SUPERSEDED:
            self._app.warn(
                f"somebody else changed {self.stack} during this deployment, so it may have "
                f"services of both; see {advised_command(self._app, self.stack, 'history')}"
            )

    def _confirm(self, state: ReportedState) -> bool:
        """Send the deployment's state, and return whether the cluster has recorded it.

        Raises DidNotConverge.
        """
        # The cluster refuses the report of a deployment that is superseded or being taken back,
        # so only a refusal is worth another round trip.
        if self.id and next(poll(self._app, lambda: self._send(state))):
            return True
        self.check()
        return False

    def _send(self, state: ReportedState, message: str = "", failed_service: str = "") -> bool:
        """Send the deployment's state to the cluster; return whether it was accepted."""
        self._reported_at = self._app.monotonic()
        body = ProgressBody(state=state, message=message, failed_service=failed_service)
        try:
            ask(self._app.client, REPORT_PROGRESS, body, name=self.stack, id=self.id)
        except RemoteError as error:
            if error.status == 503:
                raise
            return False
        return True

    def _report(self, state: ReportedState, message: str = "", failed_service: str = "") -> None:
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
                print_failed_log(self._app, self._failed_service(record), record.started_at)
            if is_default_timeout and self._leaves_release_running(record, error):
                # A release may take hours. To report a failure now would roll it back, although
                # the user has set no time limit.
                add_outcome(
                    error, "the release goes on, and the cluster takes all back if it fails"
                )
                raise
            self._report_failure(error)
            is_refused = self.atomic and isinstance(error, RemoteError)
            if is_refused and record is not None and record.state == DeploymentState.FAILED:
                # The cluster was first: its rollback removed a service, or refused a write. That
                # error would hide the failure that began the rollback.
                cause = self._failure_of(record)
                print_failed_log(self._app, self._failed_service(record), record.started_at)
                self._explain(cause)
                raise cause from error
            self._explain(error)
            raise

    def _explain_interruption(self) -> None:
        if self._is_applying:
            self._report("failed", "it was interrupted before it sent all services")
        if self.atomic:
            condition = "" if self._is_applying else " if a service fails"
            self._app.note(f"the cluster takes the deployment back{condition}")
        elif self._is_applying:
            command = stack_command(self.stack, self.written.values(), "rollback")
            undo = f", or undo it: {command}" if self.id else ""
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
        self._report("failed", message, service)

    def _explain(self, error: SwarmletError) -> None:
        if self.id:
            Aftermath(self._app, self.stack, self.written).explain(error, self.id)
            return
        try:
            self._explain_without_history(error)
        except SwarmletError:
            add_outcome(error, f"the state of {self.stack} is not known")

    def _explain_without_history(self, error: SwarmletError) -> None:
        members = list_stack_services(self._app, self.stack) if self.updated else []
        changed = [
            service.spec.name
            for service in members
            if service.spec.name in self.updated
            and service.update_status.state not in _ROLLBACK_STATES
        ]
        undo = "; ".join(f"swarmlet service rollback {name}" for name in changed)
        add_outcome(error, stays_changed(changed), undo and f"to undo that: {undo}")


# --- the order of services ------------------------------------------------------------------------


class Rollout:
    """Creates and updates services in dependency order, within the command's timeout."""

    def __init__(
        self,
        app: App,
        record: RecordedDeployment,
        desired: Mapping[str, DesiredService],
        plan: PlannedDeployment,
        options: DeployOptions,
    ) -> None:
        self._app = app
        self._record = record
        self._stack = record.stack
        self._desired = desired
        steps = [step for step in plan.steps if step.service in plan.services]
        #: In the order in which they are written.
        self._changes = {step.service: plan.services[step.service] for step in steps}
        self._dependencies = {
            step.service: [need for need in step.after if need.awaited] for step in steps
        }
        self._ends = None if options.timeout is None else app.monotonic() + options.timeout
        self._is_default_timeout = options.is_default_timeout
        self._treated = options.treatments.keys()
        self._unchanged_ids: set[str] = set()

    @property
    def time_left(self) -> float | None:
        return None if self._ends is None else max(0.0, self._ends - self._app.monotonic())

    def wait(
        self,
        ids: list[str],
        *,
        follow: str,
        until: Callable[[ServiceProgress], bool] | None = None,
        ends_with: Callable[[Sequence[ServiceProgress]], object] = lambda _: False,
    ) -> list[ServiceProgress]:
        """Wait for services within the remaining time, as :func:`wait_for_convergence` does."""
        statuses = wait_for_convergence(
            self._app,
            ids,
            timeout=self.time_left,
            follow=follow,
            until=until,
            ends_with=ends_with,
            unchanged=self._unchanged_ids,
            is_default_timeout=self._is_default_timeout,
            check=self._record.check,
        )
        for name in (status.name for status in statuses if status.stopped):
            # It has converged without any task, and the deployment would pass untried.
            advice = f"swarmlet service why {name}"
            raise ServiceDidNotConverge(name, f"{name} is stopped", advice=advice)
        return statuses

    def run(self) -> list[str]:
        """Create or update all services, and return the IDs of those that are meant to run.

        A service that others depend on is waited for; if it fails, its dependents stay unchanged.
        Raises DidNotConverge.
        """
        is_as_compose = any(change.is_as_compose for change in self._changes.values())
        ids = self._run_by_conditions() if is_as_compose else self._run_in_stages()
        return [ids[name] for name, change in self._changes.items() if not change.is_idle]

    def _run_in_stages(self) -> dict[str, str]:
        ids: dict[str, str] = {}
        for wave in deployment_stages([*self._changes], self._dependencies):
            applied = self._apply_together(wave)
            for name, service_id in applied.items():
                self._await(name, service_id)
            ids |= applied
        return ids

    def _apply_together(self, names: Sequence[str]) -> dict[str, str]:
        return {name: self._apply(name) for name in self._changes if name in names}

    def _run_by_conditions(self) -> dict[str, str]:
        """Send each service as soon as its own conditions hold, as Compose does.

        In stages, a service would wait for the health of another that may need it to get healthy.
        """
        ids: dict[str, str] = {}
        awaitable = {name for name, change in self._changes.items() if not change.is_idle}
        waiting = {
            name: [need for need in self._dependencies.get(name, ()) if need.service in awaitable]
            for name in self._changes
        }
        while True:
            ids |= self._apply_together([name for name, needs in waiting.items() if not needs])
            waiting = {name: needs for name, needs in waiting.items() if needs}
            if not waiting:
                return ids
            settled = self._await_any(waiting, ids)
            for name, needs in waiting.items():
                waiting[name] = [need for need in needs if need not in settled]

    def _await_any(
        self, waiting: Mapping[str, Sequence[Dependency]], ids: Mapping[str, str]
    ) -> list[Dependency]:
        """Wait until some dependencies are met, or have failed and are not required."""
        needs = [need for own in waiting.values() for need in own if need.service in ids]
        awaited = list(dict.fromkeys(ids[need.service] for need in needs))
        is_decided = partial(_decided, needs)
        try:
            statuses = self.wait(awaited, follow="", until=lambda _: False, ends_with=is_decided)
        except ServiceDidNotConverge as error:
            failed = [need for need in needs if need.service == error.service]
            if not failed:
                raise
            self._give_up(error, failed, waiting)
            return failed
        decided = _decided(needs, statuses)
        for status in statuses:
            own = (need for need in decided if need.service == status.name)
            if failed := [need for need in own if not is_met(need.condition, status)]:
                self._give_up(failure_of(status), failed, waiting)
        return decided

    def _await(self, name: str, service_id: str) -> None:
        """Wait until a service meets the strictest condition of its dependents."""
        needs = [
            dependency
            for waits in self._dependencies.values()
            for dependency in waits
            if dependency.service == name
        ]
        if not needs or self._changes[name].is_idle:
            return
        strictest = max((dependency.condition for dependency in needs), key=_ORDER.index)

        def is_satisfied(status: ServiceProgress) -> bool:
            return status.started if strictest == DependencyCondition.STARTED else status.converged

        try:
            # No command to follow it with: the deployment does not continue without this client.
            self.wait([service_id], follow="", until=is_satisfied)
        except DidNotConverge as error:
            self._give_up(error, needs, self._dependencies)

    def _give_up(
        self,
        error: DidNotConverge,
        failed: Sequence[Dependency],
        dependencies: Mapping[str, Sequence[Dependency]],
    ) -> None:
        """Raise DidNotConverge if any ``failed`` dependency on one service is required."""
        if self._record.atomic:
            raise error  # everything is taken back, so no dependent starts without it
        waiting = sorted(name for name, needs in dependencies.items() if set(needs) & set(failed))
        if any(dependency.required for dependency in failed):
            effect = "depends on it and was" if len(waiting) == 1 else "depend on it and were"
            kind = StillStarting if isinstance(error, StillStarting) else ServiceDidNotConverge
            raise kind(
                failed[0].service,
                f"{error.message}; {', '.join(waiting)} {effect} not changed",
                why=error.why,
                advice=f"{error.advice}; then repeat the command, which continues from there",
            ) from error
        self._app.warn(f"{error.message}; started without it: {', '.join(waiting)}")

    def _apply(self, name: str) -> str:
        """Create or update one service; returns its identifier."""
        change = self._changes[name]
        existing = change.existing or self._create(name, change)
        if isinstance(existing, idempotent.Creation):
            # The whole stack was compared before. The daemon compares with the half that is
            # written, and would warn of guards that a new path never had.
            print_warnings(self._app, existing.answer, but=NoticeCause.GUARD_LOOSENED)
            self._record.written[name] = change.spec
            self._app.note(f"service {name}  created")
            return decode(existing.answer, Created).id
        service_id = existing.details.id
        if change.is_idle:
            return service_id
        unused = [existing]

        def update() -> None:
            if unused:
                self._update(name, change, unused.pop())
            else:  # after a conflict
                self._update(name, change, fetch_service(self._app, service_id))

        retry_on_conflict(update)
        if change.needs_start:  # after the update, or the old version would run once more
            self._start(name, service_id)
        return service_id

    def _start(self, name: str, service_id: str) -> None:
        set_stopped(self._app, service_id, stopped=False)
        if name in self._treated:
            self._app.note(f"service {name}  started")
        else:
            self._app.warn(f"service {name} was stopped by hand, and is started")
        _, status = fetch_progress(self._app.client, service_id)
        if status.updating:
            # The update has waited for this start. Its rollback must fail the deployment.
            self._unchanged_ids.discard(service_id)
        change = self._changes[name]
        if change.is_as_compose and not status.job and has_final_exit(status.health):
            # While it was stopped, its health did not show that its task had ended before.
            self._unchanged_ids.discard(service_id)
            service = fetch_service(self._app, service_id)
            self._update(name, change._replace(reruns=True), service)

    def _create(self, name: str, change: ServiceUpdate) -> idempotent.Creation | EditableService:
        """Create a service, or return the one that another deployment has created meanwhile."""
        return idempotent.create_or_get(
            self._app.client,
            "/services/create",
            change.spec_json,
            lambda: editable_services(self._app, self._stack).get(name),
            query={**self._record.query, **({"start": "false"} if change.is_idle else {})},
            headers=self._desired[name].headers,
        )

    def _update(self, name: str, change: ServiceUpdate, service: EditableService) -> None:
        app = self._app
        desired = change._replace(existing=service).changed
        if desired is None:
            renewed = registry.renew_login(app, service.details, self._desired[name].headers)
            app.note(f"service {name}  unchanged{', login renewed' if renewed else ''}")
            self._unchanged_ids.add(service.details.id)
            return
        query = {"registryAuthFrom": "spec", **self._record.query}
        effects = find_effects(app, service, desired, self._desired[name].wording)
        print_warnings(
            app, write_service(app, service, desired, self._desired[name].headers, **query)
        )
        self._record.written[name] = change.spec
        if service.details.job_status is None:
            self._record.updated.append(name)
        app.note(f"service {name}  {'runs again' if change.runs_again else 'updated'}")
        if not change.reruns:  # or the counter of forced updates would be named as a change
            effects.show(app)


# --- the conditions of depends_on, as Compose judges them -----------------------------------------


def is_met(condition: DependencyCondition, status: ServiceProgress) -> bool:
    if status.rolled_back or status.stopped:
        return False
    if condition is DependencyCondition.STARTED:
        return status.converged or status.has_had_processes
    if status.job or status.idle:
        return status.converged
    if condition is DependencyCondition.COMPLETED:
        return status.converged and not status.running
    return status.converged and not status.endings


def has_failed(condition: DependencyCondition, status: ServiceProgress) -> bool:
    """Whether a service fails a condition, although it may yet converge."""
    if condition is not DependencyCondition.HEALTHY or status.job:
        return False
    return bool(status.unhealthy_tasks or status.endings)


def failure_of(status: ServiceProgress) -> ServiceDidNotConverge:
    """The error for a service that :func:`has_failed`."""
    name = status.name
    advice = f"swarmlet service why {name}"
    if status.endings:
        return ServiceDidNotConverge(name, f"{name} has ended, with exit code 0", advice=advice)
    why = str(status.unhealthy_tasks[0])
    return ServiceDidNotConverge(name, f"{name} is unhealthy", why=why, advice=advice)


def _decided(needs: Iterable[Dependency], statuses: Sequence[ServiceProgress]) -> list[Dependency]:
    """The dependencies that are already met, or have failed, according to these statuses."""
    by_name = {status.name: status for status in statuses}
    pairs = ((need, by_name[need.service]) for need in needs)
    return [
        need
        for need, status in pairs
        if is_met(need.condition, status) or has_failed(need.condition, status)
    ]


# --- the wait of compose up without --wait --------------------------------------------------------


class Patience:
    """Waits for each service until it has settled, has exited, or has started ``seconds`` ago."""

    def __init__(self, app: App, seconds: float) -> None:
        self._app = app
        self._seconds = seconds
        self._started_at: dict[str, float] = {}
        self._converged_at: dict[str, float] = {}

    def wait(self, rollout: Rollout, ids: Sequence[str], *, follow: str) -> list[ServiceProgress]:
        """Wait for these services, and return their last progress.

        Raises DidNotConverge if a service cannot start, or was rolled back.
        """
        latest: dict[str, ServiceProgress] = {}
        awaited = list(ids)
        # A wait fails with its first service that has exited, so another begins without that one.
        while awaited:
            statuses = rollout.wait(
                awaited, follow=follow, until=lambda _: False, ends_with=self._may_end
            )
            latest.update(zip(awaited, statuses, strict=True))
            if not any(map(_has_exited, statuses)):
                break
            awaited = [ident for ident in awaited if not _has_exited(latest[ident])]
        return list(latest.values())

    def has_settled(self, status: ServiceProgress) -> bool:
        """Whether a service has converged, and stayed so: one that keeps crashing runs at times."""
        now = self._app.monotonic()
        if not status.converged or status.rolled_back:
            self._converged_at.pop(status.name, None)
            return False
        if status.job or not status.running:
            return True
        if has_run_for(status, _STEADY, utc_now()):
            return True
        return now - self._converged_at.setdefault(status.name, now) >= _STEADY

    def _may_end(self, statuses: Sequence[ServiceProgress]) -> bool:
        awaited = [status for status in statuses if self._is_awaited(status)]
        return not awaited or any(map(_has_exited, statuses))

    def _is_awaited(self, status: ServiceProgress) -> bool:
        if status.failed or status.rolled_back:
            return True  # the wait reports it
        if self.has_settled(status):
            return False
        now = self._app.monotonic()
        if status.has_had_processes:
            self._started_at.setdefault(status.name, now)
        elif any(reason.never_started for reason in status.health.reasons):
            self._started_at.pop(status.name, None)  # each attempt counts as starting for a moment
        return now - self._started_at.get(status.name, now) < self._seconds


def _has_exited(status: ServiceProgress) -> bool:
    """Whether a service has started, and then failed in a way that no restart follows."""
    has_failed = bool(status.failed) and not status.rolled_back
    return has_failed and has_final_exit(status.health) and status.has_had_processes
