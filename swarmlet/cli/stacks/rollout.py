"""Creates and updates the services of a stack, in the order of their dependencies."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.api_objects import EditableService
from swarmlet.cli.common.output import print_warnings
from swarmlet.cli.common.polling import retry_on_conflict
from swarmlet.cli.common.services import get_service, set_stopped, write_service
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.service import registry
from swarmlet.cli.service.convergence import ServiceProgress, fetch_progress
from swarmlet.cli.service.wait import ServiceDidNotConverge, wait_for_convergence
from swarmlet.cli.stacks import conditions, idempotent
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.deployment import RecordedDeployment
from swarmlet.cli.stacks.effects import find_effects
from swarmlet.cli.stacks.reruns import has_final_exit
from swarmlet.model.notices import NoticeCause
from swarmlet.model.sidecars import main_name_in
from swarmlet.model.volumes.default_policy import follows_one_of
from swarmlet.stack.dependencies import Dependency, DependencyCondition, deployment_stages

#: The conditions of ``depends_on``, the strictest last.
_ORDER: Final = (
    DependencyCondition.STARTED,
    DependencyCondition.HEALTHY,
    DependencyCondition.COMPLETED,
)


class Rollout:
    """Creates and updates services in dependency order, within ``limit`` seconds in total."""

    def __init__(
        self,
        app: App,
        record: RecordedDeployment,
        changes: Mapping[str, DesiredService],
        after: Mapping[str, Sequence[Dependency]],
        limit: float | None,
        *,
        is_default_timeout: bool,
    ) -> None:
        self._app = app
        self._record = record
        self._stack = record.stack
        self._changes = changes
        self._dependencies = after
        self._ends = None if limit is None else app.monotonic() + limit
        self._is_default_timeout = is_default_timeout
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
        """Create or update all services, and return their IDs, except of idle ones.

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
        # Replicas that have spread cannot join the node of a volume that they are to share.
        specs = {name: self._changes[name].spec for name in names}
        followers = {n for n in names if follows_one_of(specs[n], list(specs.values()))}
        wave = sorted(names, key=followers.__contains__)
        # Sidecars come first, so that their main tasks are placed with room for them.
        wave.sort(key=lambda name: not main_name_in(specs[name].labels))
        return {name: self._apply(name) for name in wave}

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
        is_decided = partial(conditions.decided, needs)
        try:
            statuses = self.wait(awaited, follow="", until=lambda _: False, ends_with=is_decided)
        except ServiceDidNotConverge as error:
            failed = [need for need in needs if need.service == error.service]
            if not failed:
                raise
            self._give_up(error, failed, waiting)
            return failed
        decided = conditions.decided(needs, statuses)
        for status in statuses:
            own = (need for need in decided if need.service == status.name)
            if failed := [need for need in own if not conditions.is_met(need.condition, status)]:
                self._give_up(conditions.failure_of(status), failed, waiting)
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
            raise ServiceDidNotConverge(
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
        if isinstance(existing, idempotent.Created):
            # The whole stack was compared before. The daemon compares with the half that is
            # written, and would warn of guards that a new path never had.
            print_warnings(self._app, existing.answer, but=NoticeCause.GUARD_LOOSENED)
            self._record.written[name] = change.spec
            self._app.note(f"service {name}  created")
            return existing.id
        service_id = existing.details.id
        if change.is_idle:
            return service_id
        unused = [existing]

        def update() -> None:
            if unused:
                self._update(name, change, unused.pop())
            else:  # after a conflict
                self._update(name, change, EditableService.of(get_service(self._app, service_id)))

        retry_on_conflict(update)
        if change.needs_start:  # after the update, or the old version would run once more
            self._start(name, service_id)
        return service_id

    def _start(self, name: str, service_id: str) -> None:
        set_stopped(self._app, service_id, stopped=False)
        if self._changes[name].is_start_wanted:
            self._app.note(f"service {name}  started")
        else:
            self._app.warn(f"service {name} was stopped by hand, and is started")
        _, status = fetch_progress(self._app.client, service_id)
        if status.updating:
            # The update has waited for this start. Its rollback must fail the deployment.
            self._unchanged_ids.discard(service_id)
        change = self._changes[name]
        if change.is_as_compose and not status.job and has_final_exit(status):
            # While it was stopped, its health did not show that its task had ended before.
            self._unchanged_ids.discard(service_id)
            service = EditableService.of(get_service(self._app, service_id))
            self._update(name, change._replace(reruns=True), service)

    def _create(self, name: str, change: DesiredService) -> idempotent.Created | EditableService:
        """Create a service, or return the one that another deployment has created meanwhile."""
        registry.pin_image(change.spec_json, change.digest)
        return idempotent.create_or_get(
            self._app.client,
            "/services/create",
            change.spec_json,
            lambda: editable_services(self._app, self._stack).get(name),
            query={**self._record.query, **({"start": "false"} if change.is_idle else {})},
            headers=change.headers,
        )

    def _update(self, name: str, change: DesiredService, service: EditableService) -> None:
        app = self._app
        desired = change._replace(existing=service).changed
        if desired is None:
            renewed = registry.renew_login(app, service.details, change.headers)
            app.note(f"service {name}  unchanged{', login renewed' if renewed else ''}")
            self._unchanged_ids.add(service.details.id)
            return
        query = {"registryAuthFrom": "spec", **self._record.query}
        effects = find_effects(app, service, desired)
        print_warnings(app, write_service(app, service.document, desired, change.headers, **query))
        self._record.written[name] = change.spec
        if service.details.job_status is None:
            self._record.updated.append(name)
        app.note(f"service {name}  {'runs again' if change.runs_again else 'updated'}")
        if not change.reruns:  # or the counter of forced updates would be named as a change
            effects.show(app)
