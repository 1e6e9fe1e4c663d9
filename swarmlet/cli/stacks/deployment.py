"""Registers a ``stack deploy`` with the cluster, reports its progress, and explains failures."""

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.message_codes import blames_service
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.tasks import fetch_tasks
from swarmlet.cli.errors import DidNotConverge, rewrite_docker_message
from swarmlet.cli.service.wait import print_failure_log
from swarmlet.cli.stacks import rollback
from swarmlet.cli.stacks.commands import list_stack_services
from swarmlet.cli.stacks.history import stack_path
from swarmlet.client.api import RemoteError, encode_filters
from swarmlet.display.cells import ENDED
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model.json_types import Json
from swarmlet.model.paths import name_first

#: Seconds between heartbeats while services are being sent. The leader tolerates three periods.
HEARTBEAT: Final = 10.0

#: The maximum number of services that an error names; the others are counted.
_MAX_NAMES: Final = 20


class RecordedDeployment:
    """The cluster's record of one ``stack deploy``. ``id`` is "" if the managers are too old."""

    def __init__(self, app: App, stack: str, *, atomic: bool) -> None:
        self.id = ""
        #: The services that were updated, for a cluster that keeps no history.
        self.updated: list[str] = []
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
            self.id = str(self._app.client.post(stack_path(self.stack, "deployments"), body)["ID"])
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
            self._report("applying")
        record = self._fetch() if self.atomic else None
        if record is not None and record["State"] == "failed":
            self._recorded_failure = DidNotConverge(record["Message"])
            raise self._recorded_failure
        if record is not None and record["State"] == "superseded":
            raise DidNotConverge(f"somebody else changed {self.stack} during this deployment")

    def mark_sent(self) -> None:
        """Report that all services are written, so the deployment continues without this client."""
        self._is_applying = False
        self._confirm("converging")

    def mark_succeeded(self) -> None:
        """Report that all services run. Raises DidNotConverge if the cluster disagrees."""
        self._confirm("succeeded")
        if (self._fetch() or {}).get("State") == "superseded":
            self._app.warn(
                f"somebody else changed {self.stack} during this deployment, so it may have "
                f"services of both; {self._history_advice}"
            )

    def _confirm(self, state: str) -> None:
        if self.id:
            next(poll(self._app, lambda: self._send(state)))
        self.check()

    def _send(self, state: str, message: str = "") -> bool:
        """Send the deployment's state to the cluster; return True once it has answered."""
        self._reported_at = self._app.monotonic()
        try:
            self._app.client.post(self._path, {"State": state, "Message": message})
        except RemoteError as error:
            if error.status == 503:
                raise
        return True

    def _report(self, state: str, message: str = "") -> None:
        with suppress(SwarmletError):
            if self.id:
                self._send(state, message)

    def _fetch(self) -> Json:
        """Fetch the deployment's record; None if it is unavailable."""
        with suppress(SwarmletError):
            return self._app.client.find(self._path) if self.id else None
        return None

    # -- failures ----------------------------------------------------------------------------------

    @contextmanager
    def explaining_failure(self, *, is_default_timeout: bool) -> Generator[None]:
        """Report an error in the block to the cluster, and add the stack's state to the error."""
        try:
            yield
        except KeyboardInterrupt:
            if self._is_applying:
                self._report("failed", "it was interrupted before it sent all services")
            if self.atomic:
                condition = "" if self._is_applying else " if a service fails"
                self._app.note(f"the cluster takes the deployment back{condition}")
            elif self._is_applying:
                undo = f", or undo it: swarmlet stack rollback {self.stack}" if self.id else ""
                self._app.note(f"not all services were sent; repeat the command{undo}")
            raise
        except SwarmletError as error:
            record = self._fetch() or {}
            if record and error is self._recorded_failure:
                self._print_failed_log(record)
            may_go_on = is_default_timeout and not self._is_applying and record.get("InRelease")
            if self.atomic and may_go_on and isinstance(error, DidNotConverge):
                _extend(error, "the release goes on, and the cluster takes all back if it fails")
                raise
            reason = filter(None, (error.message, error.why))
            self._report("failed", rewrite_docker_message(": ".join(reason)))
            if self.atomic and record.get("State") == "failed" and isinstance(error, RemoteError):
                # The cluster was first: its rollback removed a service, or refused a write.
                cause = DidNotConverge(record["Message"])
                self._print_failed_log(record)
                self._explain(cause)
                raise cause from error
            self._explain(error)
            raise

    def _print_failed_log(self, record: Json) -> None:
        """Print the end of the log of a task whose failure the cluster saw before this client.

        A task that has exited is preferred to one that was stopped for starting too slowly.
        """
        blamed = [name for name in self._services if blames_service(record["Message"], name)]
        with suppress(SwarmletError):
            tasks = fetch_tasks(self._app, encode_filters(service=blamed)) if blamed else []
            ranked = sorted(
                (task.status.state in ("failed", "complete"), created, task.id)
                for task in tasks
                if (task.error or task.desired_state in ENDED)
                and (created := datetime.fromisoformat(task.created_at))
                >= datetime.fromisoformat(record["StartedAt"])
            )
            print_failure_log(self._app, (task_id for *_, task_id in ranked))

    def _explain(self, error: SwarmletError) -> None:
        try:
            if not self.id:
                self._explain_without_history(error)
                return
            record = self._app.client.find(self._path)
            if record is not None and record["State"] == "failed":
                explain = self._explain_rollback if self.atomic else self._explain_leftovers
                explain(error, record["Version"])
            elif self.atomic:
                _extend(error, "nothing was taken back", self._history_advice)
        except SwarmletError:
            advice = self._history_advice if self.id else ""
            _extend(error, f"the state of {self.stack} is not known", advice)

    def _explain_without_history(self, error: SwarmletError) -> None:
        changed = [
            service["Spec"]["Name"]
            for service in (list_stack_services(self._app, self.stack) if self.updated else ())
            if service["Spec"]["Name"] in self.updated
            and not service.get("UpdateStatus", {}).get("State", "").startswith("rollback")
        ]
        undo = "; ".join(f"swarmlet service rollback {name}" for name in changed)
        _extend(error, _stays_changed(changed), undo and f"to undo that: {undo}")

    @property
    def _history_advice(self) -> str:
        return f"see swarmlet stack history {self.stack}"

    def _explain_leftovers(self, error: SwarmletError, version: int) -> None:
        history = self._app.client.get(stack_path(self.stack, "deployments"))
        good = (e["Version"] for e in history if e["State"] in {"succeeded", "unrecorded"})
        target = next((number for number in good if number < version), version - 1)
        steps = rollback.request(self._app, self.stack, target, dry_run=True)["Steps"]
        changed = rollback.names_of(steps, "update", "create", "remove")
        if not changed:
            _extend(error, rollback.describe_jobs(steps))
            return
        undo = f"rollback --to {target}" if target else "rm"
        _extend(
            error,
            _stays_changed(changed),
            f"to undo the deployment: swarmlet stack {undo} {self.stack} ({rollback.LIMITS})",
        )

    def _explain_rollback(self, error: SwarmletError, version: int) -> None:
        """Wait for the rollback of a failed atomic deployment, and add its outcome to the error."""
        app, stack = self._app, self.stack
        app.note(f"{stack}: version {version} failed; taking it back")
        if isinstance(error, DidNotConverge):  # its advice is for a service that stays as it is
            error.advice = "correct the cause, and deploy again"
        undo = rollback.wait_for_successor(app, stack, version)
        if undo["ReturnsTo"] is None:
            _extend(
                error, "another deployment began before it was taken back", self._history_advice
            )
            return
        outcome = rollback.follow(app, stack, undo["ID"], timeout=None)
        target = undo["ReturnsTo"]
        if outcome["State"] != "succeeded":
            failure = outcome["Message"] or "another deployment began"
            _extend(error, f"taking it back failed too: {failure}", self._history_advice)
            return
        plan = rollback.request(app, stack, target, dry_run=True)
        for warning in plan["Warnings"]:  # unlike this plan, the rollback has kept the guards
            app.warn(warning.replace("is no longer guarded", "stays guarded"))
        steps = plan["Steps"]
        result = f"{stack} is back at version {target}" if target else "its services were removed"
        rest = (
            f"swarmlet stack ps {stack} shows the tasks"
            if target
            else f"swarmlet stack rm {stack} removes what is left"
        )
        _extend(error, f"{result}; {rollback.describe_jobs(steps) or rollback.LIMITS}", rest)


def _stays_changed(names: Sequence[str]) -> str:
    verb = "stays" if len(names) == 1 else "stay"
    return f"{name_first(names, _MAX_NAMES)} {verb} changed" if names else ""


def _extend(error: SwarmletError, outcome: str, advice: str = "") -> None:
    """Add the state of the stack, and advice, to an error."""
    error.outcome = outcome
    error.advice = "; ".join(filter(None, (error.advice, advice)))
