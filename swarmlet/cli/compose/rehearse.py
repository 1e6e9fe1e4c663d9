"""``compose up --rehearse``: has the cluster try a deployment on a copy, and prints the outcome."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.log_lines import last_lines, quoted_log
from swarmlet.cli.common.polling import ATTEMPTS, poll
from swarmlet.cli.errors import DidNotConverge, UnsupportedCommand
from swarmlet.cli.interruption import interrupted_by_sigterm
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.preparation import Preparation
from swarmlet.cli.stacks.secrets import memory_name
from swarmlet.cli.stacks.turn import describe, patient_client, read_turns
from swarmlet.client.api import RemoteError, if_route_is_unknown
from swarmlet.client.typed import ask
from swarmlet.display.last_lines import LAST_LINES
from swarmlet.errors import REFUSALS, FailedPrecondition, OutOfSequence, SwarmletError
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.plan_routes import FailureReport, StackTurns
from swarmlet.model.api.stack_rehearsals import (
    END_REHEARSAL,
    LIST_REHEARSALS,
    REHEARSE,
    RehearsalReport,
    RehearseRequest,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.quantities import NANOS
from swarmlet.model.stack_plans import FailureCause
from swarmlet.model.stack_rehearsals import RehearsalPhase
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import one_line

#: Seconds for which the command waits for the removal of its copy, which goes on without it.
_REMOVAL_WITHIN: Final = 120.0

_GONE: Final = (RehearsalPhase.REMOVING, RehearsalPhase.REMOVED)


def rehearse(
    app: App,
    loaded: LoadedStack,
    stack: str,
    existing: Mapping[str, EditableService],
    options: DeployOptions,
    *,
    keeps: bool,
) -> None:
    """Rehearse a deployment, and wait for the outcome. Raises SwarmletError unless it passes."""
    if options.turns is None or not options.manager_plans:
        older = UnsupportedCommand(
            "a manager with an older release of swarmlet cannot rehearse a deployment",
            advice="upgrade swarmlet on all nodes",
        )
        with if_route_is_unknown(older):  # or the answer says which right the client lacks
            ask(app.client, LIST_REHEARSALS, Nothing(), name=stack)
        raise older
    preparation = Preparation(app, _without_path_record(loaded, stack), stack, existing, options)
    _Rehearsing(app, stack, options.turns, options, keeps=keeps).run(preparation)


def _without_path_record(loaded: LoadedStack, stack: str) -> LoadedStack:
    """Leave out the record of which paths are data. Production's next deployment would obey it."""
    pairs = zip(loaded.stack.files, loaded.data, strict=True)
    kept = [(file, data) for file, data in pairs if file.name != memory_name(stack)]
    files = [file for file, _ in kept]
    return loaded._replace(
        stack=loaded.stack._replace(files=files), data=[data for _, data in kept]
    )


class _Rehearsing:
    def __init__(
        self, app: App, stack: str, turns: StackTurns, options: DeployOptions, *, keeps: bool
    ) -> None:
        self._app = app
        self._stack = stack
        self._id = turns.next_id
        self._asked_at = turns.now
        self._options = options
        self._keeps = keeps
        self._said: set[str] = set()

    def run(self, preparation: Preparation) -> None:
        app = self._app
        try:
            with interrupted_by_sigterm():
                self._begin(preparation)
                began = app.monotonic()
                report = self._await_outcome()
        except KeyboardInterrupt:
            with suppress(SwarmletError):
                self._end(self._id)
                app.warn("the rehearsal is ended, and the cluster removes its copy")
            raise
        took = app.monotonic() - began
        for warning in report.warnings:
            app.warn(warning)
        if report.failure:
            self._print_log(report)
        self._leave(report)
        if report.failure:
            if tags := ", ".join(preparation.built):  # a colleague could deploy it unawares
                app.warn(f"this command's build stays as {tags}, and the next deployment takes it")
            raise self._error_of(report, report.failure)
        lacks = ", without what was left out" if report.left_out else ""
        app.note(f"{self._stack}: the rehearsal has passed in {took:.0f} s{lacks}")

    # --- the beginning ----------------------------------------------------------------------------

    def _begin(self, preparation: Preparation) -> None:
        for attempt in range(ATTEMPTS):
            if self._await_turn() or attempt:
                preparation.read_again()
            deployment = preparation.prepare(stores_needs=True).request(self._options)
            deployment = replace(deployment, id=self._id, asked_at=self._asked_at)
            if self._send(RehearseRequest(deployment=deployment, keeps=self._keeps)):
                return
        raise DidNotConverge(
            f"others keep changing or rehearsing {self._stack}; nothing was rehearsed",
            advice="repeat the command",
        )

    def _send(self, request: RehearseRequest) -> bool:
        """Hand the rehearsal over; False if somebody else was first. Its ID allows a repetition."""
        app = self._app
        try:
            with patient_client(app):
                next(poll(app, lambda: ask(app.client, REHEARSE, request, name=self._stack)))
        except RemoteError as error:
            if error.remote_code != OutOfSequence.code:
                raise
            return False
        return True

    def _await_turn(self) -> bool:
        """Wait for the end of other rehearsals and deployments. Returns whether there was any."""
        has_waited = False
        for obstacle in poll(self._app, self._obstacle, self._options.timeout):
            if not obstacle:
                return has_waited
            has_waited = True
            self._say(f"{self._stack}: waiting for {obstacle}")
        raise DidNotConverge(
            f"{self._stack} was busy for {self._options.timeout:.0f} s; nothing was rehearsed",
            advice="repeat the command",
        )

    def _obstacle(self) -> str:
        for other in self._reports():
            if other.phase in _GONE or other.id == self._id:
                continue
            if self._options.replaces:
                self._end(other.id)
            elif other.keeps and other.stays_for:
                raise FailedPrecondition(
                    f"{other.author} keeps a copy of {self._stack} for {_minutes(other)}",
                    advice="to remove it first, add --replace",
                )
            return f"the end of the rehearsal by {other.author}"
        turns = read_turns(self._app, self._stack)
        return describe(turns.ahead[0]) if turns and turns.ahead else ""

    # --- its course -------------------------------------------------------------------------------

    def _reports(self) -> tuple[RehearsalReport, ...]:
        return ask(self._app.client, LIST_REHEARSALS, Nothing(), name=self._stack).rehearsals

    def _read(self) -> RehearsalReport:
        for report in self._reports():
            if report.id == self._id:
                return report
        raise DidNotConverge(
            "the cluster no longer knows this rehearsal", advice="repeat the command"
        )

    def _end(self, ident: str) -> None:
        ask(self._app.client, END_REHEARSAL, Nothing(), name=self._stack, id=ident)

    def _await_outcome(self) -> RehearsalReport:
        reports = poll(self._app, self._read)
        try:
            while True:
                report = next(reports)
                for line in report.left_out:
                    self._say(f"left out: {line}")
                for line in _lines_of(report):
                    self._say(line)
                if report.has_outcome:
                    return report
        except SwarmletError as error:
            error.outcome = "the outcome is not known; the cluster removes the copy by itself"
            raise

    def _say(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self._app.note(one_line(line))

    # --- the end ----------------------------------------------------------------------------------

    def _print_log(self, report: RehearsalReport) -> None:
        """Print what explains a failure. So ``--quiet`` keeps it."""
        lines = report.output.splitlines()
        hint = "  (end of the verify-command's output)"
        if not lines and report.failed_task:
            lines = last_lines(self._app, report.failed_task, LAST_LINES)
            hint = "  (end of its log)"
        for line in quoted_log(self._app, lines, hint):
            console.echo(one_line(line), err=True)

    def _leave(self, report: RehearsalReport) -> None:
        """Say how to reach a copy that stays, or wait for its removal."""
        app = self._app
        if self._keeps and report.stays_for:
            app.note(f"the copy stays for {_minutes(report)}, as the project {report.copy}")
            app.note(f"to look at it: swarmlet compose -p {report.copy} ps, logs or exec")
            return
        # The outcome is known, and no trouble with the removal may hide it.
        with suppress(SwarmletError):
            if report.stays_for:
                self._end(self._id)
            for report in poll(app, self._read, _REMOVAL_WITHIN):  # noqa: PLR1704
                if report.phase == RehearsalPhase.REMOVED:
                    app.note("the copy is removed")
                    return
                if report.phase == RehearsalPhase.REMOVING and report.absent_nodes:
                    nodes = ", ".join(report.absent_nodes)
                    app.warn(f"the rest of the copy is removed when these nodes are back: {nodes}")
                    return
        app.warn("the cluster is still removing the copy")

    def _error_of(self, report: RehearsalReport, failure: FailureReport) -> SwarmletError:
        if failure.cause in {FailureCause.CANCELLED, FailureCause.OVERTAKEN, FailureCause.REFUSED}:
            # Not the status of a failed deployment: nothing is known of the new version.
            kind = REFUSALS.get(failure.code, FailedPrecondition)
            return kind(f"the rehearsal of {self._stack} did not run to its end: {failure.message}")
        name = failure.service.replace(report.copy, self._stack, 1)
        reason = failure.message.removeprefix(f"{failure.service}: ")
        advice = "" if self._keeps else "to look into the copy, repeat the command with --keep"
        subject = f"{name}: " if name else ""
        return DidNotConverge(f"the rehearsal has failed: {subject}{reason}", advice=advice)


def _lines_of(report: RehearsalReport) -> Iterator[str]:
    if report.volumes:
        yield f"copying {', '.join(report.volumes)}"
    if report.volumes and report.copying_took:
        yield f"copied in {report.copying_took / NANOS:.1f} s"
    for name in report.run_first if report.copying_took else ():
        yield f"service {name}  first runs its present image on the copy"
    jobs = {job.service: job for job in report.jobs}
    for name in report.started:
        yield f"service {name}  started on the copy"
        if job := jobs.get(name):
            ending = "completed in" if job.has_completed else "failed after"
            yield f"service {name}  {ending} {job.took / NANOS:.1f} s"
    if report.waits_for:
        yield f"waiting for {report.waits_for}"
    for name in report.verified:
        yield f"service {name}  passed its verify-command"


def _minutes(report: RehearsalReport) -> str:
    return f"{max(1, round(report.stays_for / NANOS / 60))} min"
