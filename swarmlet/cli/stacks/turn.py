"""Waits until a stack has no other writer, and hands a plan over to the leader."""

from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Final

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common import ago
from swarmlet.cli.common.polling import ATTEMPTS, poll
from swarmlet.cli.common.services import advised_command
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.interruption import interrupted_by_sigterm
from swarmlet.cli.stacks.uploads import send_excess
from swarmlet.client.api import RemoteError
from swarmlet.client.typed import ask, ask_if_supported
from swarmlet.display.changes import author_cells
from swarmlet.errors import OutOfSequence, PartMissing, SwarmletError
from swarmlet.model.api import plan_routes
from swarmlet.model.api.plan_routes import (
    PlanProgress,
    PlanRequest,
    PlanSummary,
    ProgressQuery,
    StackTurns,
    TurnRequest,
)
from swarmlet.model.api.wanted_stacks import (
    CHANGE_LIFECYCLE,
    DEPLOY_STACK,
    BegunPlan,
    DeployRequest,
    LifecycleRequest,
    PlanPreview,
)
from swarmlet.model.api.work import WorkSubject, work_id
from swarmlet.model.api_routes import Nothing, Reply, Request, TypedRoute
from swarmlet.model.origins import has_read_stored_dotenv
from swarmlet.model.stack_plans import PlanKind, PlanState

#: Seconds for the answer to a handover, in which the manager may ask a registry for each service.
_HANDOVER_TIMEOUT: Final = 120.0


def read_turns(app: App, stack: str) -> StackTurns | None:
    """Fetch a stack's running and queued plans; None if a manager is too old for plans."""
    try:
        return ask_if_supported(app.client, plan_routes.TURNS, Nothing(), name=stack)
    except RemoteError as error:
        # An older manager refuses a deployer every route that it does not know. And a foreign
        # stack is hidden from a deployer, who must be told "not allowed" at the first write.
        if error.status in {403, 404}:
            return None
        raise


@contextmanager
def patient_client(app: App) -> Generator[None]:
    """Give the requests in the block the time that the planning of a large stack needs."""
    usual = app.client.timeout
    app.client.timeout = max(usual, _HANDOVER_TIMEOUT)
    try:
        yield
    finally:
        app.client.timeout = usual


class Turn:
    """A command's place in a stack's queue, through which it hands its plan to the leader."""

    def __init__(self, app: App, stack: str, kind: PlanKind, turns: StackTurns) -> None:
        self.stack = stack
        self.kind = kind
        self.id = turns.next_id
        self.ahead = turns.ahead
        self.manager_plans = turns.computes_plans
        #: The wanted version or the running one has values from the cluster's ``.env``.
        self.has_stored_dotenv = turns.dotenv is not None or has_read_stored_dotenv(
            turns.origins.values()
        )
        #: Whether the stack may have changed since the command has read it.
        self.has_waited = False
        #: The jobs that other deployments have run meanwhile.
        self.jobs_run: tuple[str, ...] = ()
        #: Repeats the command's own checks after a wait. It may raise SwarmletError.
        self.check_again: Callable[[], object] = lambda: None
        #: Fetches what the command would do to the stack as it is now, if the manager can tell.
        self.preview: Callable[[], PlanPreview | None] = lambda: None
        self._app = app
        self._asked_at = turns.now
        self._is_in_line = False

    @classmethod
    def ask_for(cls, app: App, stack: str, kind: PlanKind) -> "Turn | None":
        """Fetch who else is changing a stack; None if a manager is too old for plans."""
        turns = read_turns(app, stack)
        return cls(app, stack, kind, turns) if turns else None

    def ask(self, route: TypedRoute[Request, Reply], request: Request) -> Reply:
        return ask(self._app.client, route, request, name=self.stack, id=self.id)

    def progress(self, steps_known: int = 0) -> PlanProgress:
        """Fetch the progress of the plan, which has begun. Raises SwarmletError."""
        progress = self.ask(plan_routes.PROGRESS, ProgressQuery(steps_known))
        if progress.state == PlanState.WAITING:
            # It neither runs nor has failed, which would pass for its success.
            raise DidNotConverge(
                f"the cluster has lost this {self.kind} of {self.stack}: "
                "its managers are back at a state from before it began",
                advice=f"see {self._history()}, then repeat the command",
            )
        return progress

    def hand_over(
        self, work_out: Callable[[], PlanRequest], *, replaces: bool, timeout: float | None
    ) -> PlanProgress:
        """Wait for earlier changes of the stack, then build the plan and submit it.

        Raises SwarmletError.
        """

        def request() -> PlanRequest:
            return replace(work_out(), asked_at=self._asked_at)

        return self._take(plan_routes.HAND_OVER, request, replaces=replaces, timeout=timeout)

    def deploy(
        self, prepare: Callable[[], DeployRequest], *, replaces: bool, timeout: float | None
    ) -> BegunPlan:
        """As :meth:`hand_over`, but send the wanted specs, for which the manager makes the plan."""

        def request() -> DeployRequest:
            whole = replace(prepare(), id=self.id, asked_at=self._asked_at)
            with patient_client(self._app):
                return send_excess(self._app, self.stack, whole)

        return self._take(DEPLOY_STACK, request, replaces=replaces, timeout=timeout)

    def change_lifecycle(
        self, wanted: Callable[[], LifecycleRequest], *, replaces: bool, timeout: float | None
    ) -> PlanProgress:
        """As :meth:`deploy`, for a stop, start, restart or removal."""

        def request() -> LifecycleRequest:
            return replace(wanted(), id=self.id, asked_at=self._asked_at, replaces=replaces)

        if self.manager_plans:
            return self._take(CHANGE_LIFECYCLE, request, replaces=replaces, timeout=timeout)
        from swarmlet.cli.stacks import older_planning  # noqa: PLC0415 - few commands need it

        def plan() -> PlanRequest:
            return older_planning.plan_lifecycle_here(self._app, self.stack, request())

        return self.hand_over(plan, replaces=replaces, timeout=timeout)

    def _take(
        self,
        route: TypedRoute[Request, Reply],
        work_out: Callable[[], Request],
        *,
        replaces: bool,
        timeout: float | None,
    ) -> Reply:
        for _ in range(ATTEMPTS):
            with self._leaving_line_on(BaseException):
                if (self.has_waited or self.ahead) and not replaces:
                    self._wait_unless_idle(timeout)
                request = work_out()
            with self._leaving_line_on(RemoteError):
                if answer := self._send(route, request):
                    return answer
            self.has_waited = True
        self._leave_line()
        raise DidNotConverge(
            f"others keep changing {self.stack}; nothing was changed by this command",
            advice=f"{self._history()} shows who; then repeat the command",
        )

    def _history(self) -> str:
        return advised_command(self._app, self.stack, "history")

    def _send(self, route: TypedRoute[Request, Reply], request: Request) -> Reply | None:
        """Hand a plan to the leader, and return the answer; None if somebody else was first.

        The plan's ID makes a repeated request harmless.
        """
        try:
            with patient_client(self._app):
                return next(poll(self._app, lambda: self.ask(route, request)))
        except KeyboardInterrupt:
            self._app.note(f"the cluster may have begun the {self.kind}; {self.ways_on}")
            raise
        except SwarmletError as error:
            if not isinstance(error, RemoteError) or error.status == 503:
                self._is_in_line = False  # to leave it would cancel the plan, if that has begun
                error.outcome = f"the cluster may have begun the {self.kind}; {self.ways_on}"
            elif error.remote_code in {OutOfSequence.code, PartMissing.code}:
                return None
            raise

    @property
    def follows_removal(self) -> bool:
        """Whether a removal of the stack's services is ahead of this command.

        It must not be replaced, or what it was asked to remove would stay.
        """
        return any(other.kind == PlanKind.REMOVAL for other in self.ahead)

    @property
    def ways_on(self) -> str:
        # By its ID: a moment later, the stack's name may already mean a colleague's plan.
        ident = work_id(WorkSubject.STACK, self.stack, self.id)
        return f"follow it: swarmlet work follow {ident}; cancel it: swarmlet work cancel {ident}"

    def _wait_unless_idle(self, timeout: float | None) -> None:
        """Wait in line. A command without a step to take first asks the manager to let it pass."""
        plan = self.preview()
        is_idle = plan is not None and plan.changes_nothing and plan.writes_nothing
        if self.has_waited or not is_idle:
            self._join_line(plan)
            self._wait(timeout)
            self.check_again()

    def _join_line(self, plan: PlanPreview | None) -> None:
        """Take or keep a place. No work gives way to a command that asks for nothing new."""
        place = TurnRequest(kind=self.kind, changes_nothing=bool(plan and plan.changes_nothing))
        self.has_waited = self._is_in_line = True
        next(poll(self._app, lambda: self.ask(plan_routes.JOIN_LINE, place)))

    def _wait(self, timeout: float | None) -> None:
        app = self._app
        shown = ""
        for progress in poll(app, lambda: self.ask(plan_routes.PROGRESS, ProgressQuery()), timeout):
            if progress.state != PlanState.WAITING:
                raise DidNotConverge(
                    f"this {self.kind} of {self.stack} did not begin; nothing was changed by it",
                    why=progress.failure.message if progress.failure else "",
                    advice=f"see {self._history()}, then repeat the command",
                )
            earlier, self.ahead = self.ahead, progress.ahead
            if not self.ahead:
                self.jobs_run = progress.jobs_run
                return
            # What was new beside one plan is a repetition of the next, and the other way round.
            if earlier[:1] != self.ahead[:1] and (plan := self.preview()):
                self._join_line(plan)
            if self.ahead[0].id != shown:
                shown = self.ahead[0].id
                app.note(f"{self.stack}: waiting for {self._describe_line()}")
        other = work_id(WorkSubject.STACK, self.stack, shown) if shown else self.stack
        raise DidNotConverge(
            f"{self.stack} was busy for {timeout:.0f} s; nothing was changed by this command",
            why=f"it waited for {self._describe_line()}" if self.ahead else "",
            advice=f"repeat the command, or end the other one: swarmlet work cancel {other}",
        )

    def _describe_line(self) -> str:
        first, *others = self.ahead
        line = describe(first) + (f", and {len(others)} more" if others else "")
        return f"{line}; --replace would not wait" if self.kind is PlanKind.DEPLOYMENT else line

    @contextmanager
    def _leaving_line_on(self, kind: type[BaseException]) -> Generator[None]:
        try:
            with interrupted_by_sigterm():
                yield
        except kind:
            self._leave_line()
            raise

    def _leave_line(self) -> None:
        """Give up this command's place in the stack's queue.

        Those behind it then need not wait until the leader notices that it is gone.
        """
        if self._is_in_line:
            self._is_in_line = False
            with suppress(SwarmletError):
                self.ask(plan_routes.CANCEL, Nothing())


def describe(work: PlanSummary) -> str:
    """Describe an operation on a stack, such as ``the deployment by ann (2 minutes ago)``."""
    return (
        f"the {work.kind} by {author_cells(work.author)['Who']} ({ago.describe_age(work.began_at)})"
    )
