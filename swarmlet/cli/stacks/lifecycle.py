"""``stop``, ``start`` and ``restart``: for services, for stacks, and for names of either."""

from collections.abc import Container, Iterator, Sequence
from functools import partial
from typing import Final

import click
from msgspec.structs import replace

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import targets
from swarmlet.cli.common.limited_access import require_allowed
from swarmlet.cli.common.options import DETACH, HUSH, TIMEOUT, ObjectNameType
from swarmlet.cli.common.services import require_startable, set_stopped
from swarmlet.cli.common.tasks import fetch_tasks
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.service import wait
from swarmlet.cli.service.change import force_update
from swarmlet.cli.service.convergence import ServiceProgress, fetch_progress
from swarmlet.cli.stacks import ordered
from swarmlet.cli.stacks.ordered import Waiting
from swarmlet.cli.stacks.superseded import without_superseded
from swarmlet.cli.stacks.turn import Turn
from swarmlet.client.api import encode_filters
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.grants import Changes
from swarmlet.model.api.wanted_stacks import LifecycleRequest
from swarmlet.model.service_health import ServiceState
from swarmlet.model.sidecars import main_name_in
from swarmlet.model.specs import is_same_program, stack_of
from swarmlet.model.stack_dialect import recreate_advice
from swarmlet.model.stack_planning.lifecycle import ending_stages
from swarmlet.model.stack_planning.running import RunningStack
from swarmlet.model.stack_plans import PlanKind
from swarmlet.model.update_states import UpdateState

_FOLLOW: Final = "swarmlet service ls"


def _by_stack(
    app: App, services: Sequence[ApiService], kind: PlanKind
) -> Iterator[tuple[Turn | None, list[ApiService]]]:
    """Yield each stack's queue with its services, and None with services that need no plan.

    The command handles these itself: they are in no stack, or have managers of an older release.
    And one service alone is stopped or started by one write, which must work at once, whoever
    deploys.
    """
    names = {service.spec.name: service for service in services}
    stacks: dict[str, list[ApiService]] = {}
    for service in services:
        stacks.setdefault(stack_of(service.spec), []).append(service)
    turns = {}
    for stack, members in stacks.items():
        # Only a plan tells the crash that has paused an update from one after the start.
        is_paused = members[0].update_status.state == UpdateState.PAUSED
        starts_paused = is_paused and kind is PlanKind.START
        if stack and (len(members) > 1 or kind is PlanKind.RESTART or starts_paused):
            if turn := Turn.ask_for(app, stack, kind):
                turns[stack] = turn

    def is_in_plan(service: ApiService) -> bool:
        main = names.get(main_name_in(service.spec.labels), service)
        return stack_of(main.spec) in turns

    if others := [service for service in services if not is_in_plan(service)]:
        yield None, others
    for stack, turn in turns.items():
        yield turn, stacks[stack]


def _request(kind: PlanKind, services: Sequence[ApiService]) -> LifecycleRequest:
    return LifecycleRequest(kind=kind, services=tuple(service.spec.name for service in services))


def _carry_out(app: App, turn: Turn, wanted: LifecycleRequest, waiting: Waiting) -> None:
    wait.print_results(app, ordered.carry_out(app, turn, wanted, waiting))


def stop_services(
    app: App,
    services: Sequence[ApiService],
    waiting: Waiting,
    depends_on: dict[str, tuple[str, ...]] | None = None,
) -> None:
    """Stop services, each before those that it needs by ``depends_on``, or else by its labels."""
    for turn, members in _by_stack(app, services, PlanKind.STOP):
        wanted = replace(_request(PlanKind.STOP, members), depends_on=depends_on)
        if turn is not None:
            _carry_out(app, turn, wanted, waiting)
            continue
        for stage in ending_stages(wanted, RunningStack({})):
            together = [service for service in members if service.spec.name in stage]
            _set_all(app, together, stopped=True)
            if not waiting.detach:
                _await_stop(app, together, waiting.timeout)


def _await_stop(app: App, services: Sequence[ApiService], timeout: float | None) -> None:
    """Wait until services have stopped, and warn of those that were started again meanwhile.

    A deployment that has waited for a job starts it anew. That run is not waited for.
    """
    statuses = wait.wait_for_convergence(
        app,
        [service.id for service in services],
        timeout=timeout,
        follow=_FOLLOW,
        until=lambda status: status.converged or not status.stopped,
    )
    wait.print_results(app, [status for status in statuses if status.stopped])
    for status in statuses:
        if not status.stopped:
            app.warn(f"{status.name} was started again meanwhile; see swarmlet work ls")


def start_services(
    app: App, services: Sequence[ApiService], waiting: Waiting, *, force: bool = False
) -> None:
    """Start stopped services, each after those that it needs; with ``force``, without data too."""
    if not force:
        require_startable(app, services)
    for turn, members in _by_stack(app, services, PlanKind.START):
        if turn is None:
            _start_together(app, members, waiting, force=force)
        else:
            wanted = replace(_request(turn.kind, members), starts_without_data=force)
            _carry_out(app, turn, wanted, waiting)


def _start_together(
    app: App, services: Sequence[ApiService], waiting: Waiting, *, force: bool = False
) -> None:
    _set_all(app, services, stopped=False, force=force)
    if waiting.detach:
        return
    # An update that has waited for the start may fail it. A rollback of last week must not.
    unchanged = {s.id for s in services if not fetch_progress(app.client, s.id)[1].updating}
    _wait(app, services, waiting.timeout, unchanged=unchanged)


def restart_services(app: App, services: Sequence[ApiService], waiting: Waiting) -> None:
    """Start the stopped services, and replace the tasks of the others by a rolling update."""
    stopped = [service for service in services if service.stopped]
    running = _to_replace(app, [service for service in services if not service.stopped])
    if not stopped and not running:
        again = recreate_advice(replace(services[0].spec, name="JOB"))
        raise FailedPrecondition(
            "a job is not restarted",
            advice=f"to run it again: {again}, or with a schedule: swarmlet job run JOB",
        )
    require_startable(app, stopped)
    for turn, members in _by_stack(app, [*stopped, *running], PlanKind.RESTART):
        if turn is None:
            to_start = [service for service in members if service.stopped]
            to_replace = [service for service in members if not service.stopped]
            _restart_one_by_one(app, to_start, to_replace, waiting)
        else:
            # The deployment before it may leave a canary, which a restart would promote.
            turn.check_again = partial(_to_replace, app, members)
            _carry_out(app, turn, _request(turn.kind, members), waiting)


def _restart_one_by_one(
    app: App, stopped: Sequence[ApiService], running: Sequence[ApiService], waiting: Waiting
) -> None:
    began = app.monotonic()

    def time_left() -> float | None:
        if waiting.timeout is None:
            return None
        return max(0.0, waiting.timeout - (app.monotonic() - began))

    _start_together(app, stopped, waiting)
    for number, service in enumerate(running, start=1):
        force_update(app, service.id)
        app.out(service.spec.name)
        if waiting.detach:
            continue
        try:
            _wait(app, [service], time_left())
        except (DidNotConverge, KeyboardInterrupt):
            if rest := [later.spec.name for later in running[number:]]:
                app.warn(f"not restarted: {', '.join(rest)}")
            raise


def _to_replace(app: App, services: Sequence[ApiService]) -> list[ApiService]:
    """The services whose tasks a restart replaces. Raises FailedPrecondition."""
    names = {service.spec.name for service in services}
    chosen = []
    for service in services:
        if main_name_in(service.spec.labels) in names:
            continue  # each new main task gets new sidecars
        present, status = fetch_progress(app.client, service.id)
        if status.stopped:
            continue
        if status.job or status.scheduled:
            app.note(f"service {status.name}: a job, which does not run again")
            continue
        require_decided(app, present, status)
        chosen.append(service)
    return chosen


def require_decided(
    app: App, service: ApiService, status: ServiceProgress, *, retry: str = "", undo: str = ""
) -> None:
    """Refuse to restart a service with a paused update or a release in progress.

    All tasks would get a version that has failed, or is being tested. ``retry`` and ``undo`` are
    the caller's own commands for going on with a paused update, and for going back.
    """
    name = status.name
    if status.step:
        state = "a release in progress"
        go_on = f"swarmlet service promote --full {status.main or name}"
    elif status.health.state == ServiceState.PAUSED and not _was_only_restarted(app, service):
        state = "a paused update"
        go_on = retry or f"swarmlet service update --force {name}"
    else:
        return
    undo = undo or f"swarmlet service rollback {name}"
    raise FailedPrecondition(
        f"{name} has {state}, so nothing was restarted",
        advice=f"to go back: {undo}; to go on: {go_on}",
    )


def _was_only_restarted(app: App, service: ApiService) -> bool:
    """Whether a service's last update was a restart, and no task of an older version is left."""
    wanted = service.spec.template
    earlier = service.previous_spec
    if earlier is None or not is_same_program(earlier.template, wanted):
        return False
    tasks = fetch_tasks(app, encode_filters(service=[service.id]))
    running = (task for task in tasks if task.status.state == "running")
    return all(task.spec.container == wanted.container for task in running)


def _set_all(
    app: App, services: Sequence[ApiService], *, stopped: bool, force: bool = False
) -> None:
    names = {service.spec.name for service in services}

    def turn(service: ApiService) -> int:
        main = main_name_in(service.spec.labels)
        if not main:
            return 1
        # The cluster refuses a sidecar without its main service. That must come before any change.
        return 2 if main in names else 0

    for service in sorted(services, key=turn):
        set_stopped(app, service.id, stopped=stopped, force=force)
        app.out(service.spec.name)


def _wait(
    app: App, services: Sequence[ApiService], timeout: float | None, unchanged: Container[str] = ()
) -> None:
    ids = [service.id for service in services]
    statuses = wait.wait_for_convergence(
        app, ids, timeout=timeout, follow=_FOLLOW, unchanged=unchanged
    )
    wait.print_results(app, statuses)


# --- commands -------------------------------------------------------------------------------------

_HELP: Final = {
    "stop": "Stop {}, and wait until their tasks have ended.\n\n"
    "They keep their settings, replicas and data, and are not reported as a problem. They stay "
    "stopped until you run start, restart or stack deploy.",
    "start": "Start stopped {} with the replicas that they had, and wait until they run.\n\n"
    "Each service starts after those that it depends on.",
    "restart": "Replace the tasks of {} as an update does, one service after the other.\n\n"
    "Stopped services are started. Jobs do not run again.",
}

_FORCE: Final = click.option(
    "--force", is_flag=True, help="After a recovery: start even if some data has not been restored."
)

_EXAMPLE_NAMES: Final = {targets.SERVICE: "shop_web shop_worker", targets.STACK: "shop"}


def _command(verb: str, *kinds: str) -> click.Command:
    """Build the command ``stop``, ``start`` or ``restart`` for services, stacks or both."""
    is_general = len(kinds) > 1
    path = verb if is_general else f"{kinds[0]} {verb}"

    @click.command(
        verb,
        help=_HELP[verb].format(" or ".join(f"{kind}s" for kind in kinds)),
        epilog=example(*(f"swarmlet {path} {_EXAMPLE_NAMES[kind]}" for kind in kinds)),
    )
    @click.argument(
        "names",
        nargs=-1,
        required=True,
        metavar=f"{'|'.join(kinds).upper()}...",
        type=ObjectNameType(*kinds),
    )
    @DETACH
    @HUSH
    @TIMEOUT
    @pass_app
    def command(
        app: App, /, names: tuple[str, ...], timeout: str, *, detach: bool, force: bool = False
    ) -> None:
        waiting = Waiting(detach, parse_timeout(timeout))
        services = targets.services_of(targets.find_targets(app, names, verb, kinds))
        require_allowed(app, Changes(services=tuple(service.id for service in services)))
        if verb == "start":
            start_services(app, without_superseded(app, services), waiting, force=force)
        elif verb == "stop":
            stop_services(app, services, waiting)
        else:
            restart_services(app, without_superseded(app, services), waiting)

    return _FORCE(command) if verb == "start" else command


stop: Final = _command("stop", *targets.EITHER)
start: Final = _command("start", *targets.EITHER)
restart: Final = _command("restart", *targets.EITHER)
service_stop: Final = _command("stop", targets.SERVICE)
service_start: Final = _command("start", targets.SERVICE)
service_restart: Final = _command("restart", targets.SERVICE)
stack_stop: Final = _command("stop", targets.STACK)
stack_start: Final = _command("start", targets.STACK)
stack_restart: Final = _command("restart", targets.STACK)
