"""Creates and updates the services of a stack, in the order of their dependencies."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from swarmlet.cli.app import App
from swarmlet.cli.common.message_codes import is_out_of_sequence
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.service import registry
from swarmlet.cli.service.change import ATTEMPTS, print_warnings
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.service.wait import wait_for_convergence
from swarmlet.cli.stack import idempotent
from swarmlet.cli.stack.changes import DesiredService
from swarmlet.cli.stack.commands import list_stack_services
from swarmlet.cli.stack.deployment import RecordedDeployment
from swarmlet.client.api import RemoteError, quote_segment
from swarmlet.stack.dependencies import Dependency, DependencyCondition, deployment_stages

Json = Any


#: What of a stack's services is waited for, by the strictest wish of those that depend on it.
_ORDER: Final = (
    DependencyCondition.STARTED,
    DependencyCondition.HEALTHY,
    DependencyCondition.COMPLETED,
)


class Rollout:
    """Creates and updates services in their order. ``limit`` is in seconds, for all of it.

    ``unchanged`` holds the identifiers of those that are as they were.
    """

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
        self.unchanged: set[str] = set()

    @property
    def remaining(self) -> float | None:
        """Seconds that are left."""
        return None if self._ends is None else max(0.0, self._ends - self._app.monotonic())

    def run(self) -> list[str]:
        """Bring all services; returns their identifiers. Raises DidNotConverge.

        Those that others depend on are waited for; when one fails, the others stay as they were.
        """
        ids: dict[str, str] = {}
        for wave in deployment_stages([*self._changes], self._dependencies):
            ids |= {name: self._apply(name) for name in wave}
            for name in wave:
                self._await(name, ids[name])
        return [ids[name] for name in self._changes]

    def _await(self, name: str, ident: str) -> None:
        """Wait for a service as long as others need it."""
        needs = [
            dependency
            for waits in self._dependencies.values()
            for dependency in waits
            if dependency.service == name
        ]
        if not needs:
            return
        strictest = max((dependency.condition for dependency in needs), key=_ORDER.index)

        def is_satisfied(status: ServiceProgress) -> bool:
            return status.started if strictest == DependencyCondition.STARTED else status.converged

        try:
            wait_for_convergence(
                self._app,
                [ident],
                timeout=self.remaining,
                follow="",  # without this client, the deployment does not go on
                until=is_satisfied,
                unchanged=self.unchanged,
                is_default_timeout=self._is_default_timeout,
                check=self._record.check,
            )
        except DidNotConverge as error:
            waiting = sorted(
                other
                for other, waits in self._dependencies.items()
                if name in {w.service for w in waits}
            )
            if self._record.atomic:
                raise
            if any(dependency.required for dependency in needs):
                effect = "depends on it and was" if len(waiting) == 1 else "depend on it and were"
                raise DidNotConverge(
                    f"{error.message}; {', '.join(waiting)} {effect} not changed",
                    why=error.why,
                    advice=f"{error.advice}; then repeat the command, which continues from there",
                ) from error
            self._app.warn(f"{error.message}; started without it: {', '.join(waiting)}")

    def _find_service(self, name: str) -> Json:
        """The stack's service of that name, or None."""
        stack_services = list_stack_services(self._app, self._stack)
        return next(
            (service for service in stack_services if service["Spec"]["Name"] == name), None
        )

    def _apply(self, name: str) -> str:
        """Create or update one service; returns its identifier."""
        app, change = self._app, self._changes[name]
        if change.existing is None:
            registry.pin_image(change.spec, change.digest)
            lookup = partial(self._find_service, name)
            created, existing = idempotent.create_or_get(
                app.client,
                "/services/create",
                change.spec,
                lookup,
                query=self._record.query,
                headers=change.headers,
            )
            if created is not None:
                print_warnings(app, created)
                app.note(f"service {name}  created")
                return str(created["ID"])
            change = change._replace(existing=existing)
        path = f"/services/{quote_segment(change.existing['ID'])}"
        for attempt in range(ATTEMPTS):
            desired = change.changed
            if desired is None:
                renewed = registry.renew_login(app, change.existing, change.headers)
                app.note(f"service {name}  unchanged{', login renewed' if renewed else ''}")
                self.unchanged.add(str(change.existing["ID"]))
                break
            query = {
                "version": str(change.existing["Version"]["Index"]),
                "registryAuthFrom": "spec",
                **self._record.query,
            }
            try:
                answer = app.client.post(f"{path}/update", desired, query, change.headers)
            except RemoteError as error:
                if not is_out_of_sequence(error) or attempt == ATTEMPTS - 1:
                    raise
                change = change._replace(existing=app.client.get(path))
            else:
                print_warnings(app, answer)
                if "JobStatus" not in change.existing:
                    self._record.updated.append(name)
                app.note(f"service {name}  {'runs again' if change.runs_again else 'updated'}")
                break
        return str(change.existing["ID"])
