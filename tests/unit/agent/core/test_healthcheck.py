"""The agent runs the health checks that an engine drops after its restart, or begins late."""

import itertools
from collections.abc import Sequence
from contextlib import aclosing, asynccontextmanager

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.core.healthcheck import (
    ContainerHealth,
    EarlyHealth,
    health_after_check,
    next_early_health,
    unchecked_containers,
)
from swarmlet.agent.tasks.prober import HealthChecker
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import Container, HealthCheck, HealthCheckResult
from swarmlet.engine.incarnation import Incarnation
from swarmlet.errors import EngineError, EngineUnavailable
from swarmlet.runtime.clock import SECOND, Instant, Nanos

BEGAN = Instant(1_000 * SECOND)
BEFORE, AFTER = Instant(BEGAN - SECOND), Instant(BEGAN + SECOND)
ENGINE = Incarnation(name="boot,7@8", started_at=BEGAN)
OLD, NEW = (1, 41), (1, 42)
CHECK = HealthCheck(
    command=("true",),
    interval=Nanos(2 * SECOND),
    timeout=Nanos(5 * SECOND),
    retries=2,
    start_period=Nanos(0),
)
CONTAINER = Container(
    id="c1",
    task_id="t1",
    state="running",
    health="healthy",
    check=CHECK,
    started_at=BEFORE,
    checked_at=BEFORE,
)


@pytest.mark.parametrize(
    "container",
    [
        CONTAINER,
        replace(CONTAINER, health="starting", checked_at=Instant(0)),
        replace(CONTAINER, state="paused"),
    ],
)
def test_containers_that_outlived_an_old_engine_are_found_unchecked(container):
    assert unchecked_containers([container], ENGINE, OLD) == [container]


@pytest.mark.parametrize(
    "container",
    [
        replace(CONTAINER, checked_at=AFTER),
        replace(
            CONTAINER, started_at=AFTER, checked_at=Instant(0)
        ),  # its first check is still to come
        replace(CONTAINER, check=None),
        replace(CONTAINER, state="exited"),
    ],
)
def test_the_agent_takes_over_no_health_check_of_a_checked_new_or_stopped_container(container):
    assert unchecked_containers([container], ENGINE, OLD) == []


def test_engines_from_23_on_need_no_health_checks_by_the_agent():
    assert unchecked_containers([CONTAINER], ENGINE, NEW) == []


def test_no_container_is_found_unchecked_if_the_engines_start_time_is_unknown():
    assert unchecked_containers([CONTAINER], replace(ENGINE, started_at=Instant(0)), OLD) == []


@pytest.mark.parametrize(
    ("health", "passed", "expected"),
    [
        (ContainerHealth("starting"), True, ContainerHealth("healthy")),
        (ContainerHealth("unhealthy", 7), True, ContainerHealth("healthy")),
        (ContainerHealth("healthy"), False, ContainerHealth("healthy", 1)),
        (ContainerHealth("healthy", 1), False, ContainerHealth("unhealthy", 2)),
        (ContainerHealth("starting", 1), False, ContainerHealth("unhealthy", 2)),
    ],
)
def test_a_check_result_updates_health_status_and_failure_streak(health, expected, *, passed):
    assert health_after_check(health, CHECK, passed=passed, age=Nanos(0)) == expected


def test_failures_in_the_start_period_count_only_once_the_container_was_healthy():
    check = replace(CHECK, start_period=Nanos(10 * SECOND))
    young, old = Nanos(9 * SECOND), Nanos(10 * SECOND)
    assert health_after_check(
        ContainerHealth("starting"), check, passed=False, age=young
    ) == ContainerHealth("starting")
    assert health_after_check(
        ContainerHealth("starting"), check, passed=False, age=old
    ) == ContainerHealth("starting", 1)
    assert health_after_check(
        ContainerHealth("healthy"), check, passed=False, age=young
    ) == ContainerHealth("healthy", 1)


@pytest.mark.parametrize(
    ("config", "command"),
    [
        ({"Healthcheck": {"Test": ["CMD", "curl", "x"]}}, ("curl", "x")),
        ({"Healthcheck": {"Test": ["CMD-SHELL", "a | b"]}}, ("/bin/sh", "-c", "a | b")),
        (
            {"Healthcheck": {"Test": ["CMD-SHELL", "a"]}, "Shell": ["/bin/bash", "-c"]},
            ("/bin/bash", "-c", "a"),
        ),
        ({"Healthcheck": {"Test": ["NONE"]}}, None),
        ({}, None),
    ],
)
def test_a_containers_health_check_is_parsed_with_defaults(config, command):
    check = convert.parse_container({"Id": "c1", "Config": config}).check
    assert (check and check.command) == command
    if check:
        assert (check.interval, check.timeout, check.retries) == (30 * SECOND, 30 * SECOND, 3)


EARLY = EarlyHealth(started_at=BEFORE, checked_at=BEGAN)


def starting(failed_at: Instant) -> Container:
    """A container whose engine has seen no check pass."""
    last = HealthCheckResult(exit_code=1, output="", started_at=failed_at, ended_at=AFTER)
    return replace(CONTAINER, health="starting", last_check=last)


def test_a_failure_after_an_early_pass_counts_once():
    counted = next_early_health(EARLY, starting(AFTER), lambda *_: False)
    assert counted.health == ContainerHealth("healthy", 1)
    assert next_early_health(counted, starting(AFTER), lambda *_: False) == counted


def test_a_failure_from_before_an_early_pass_or_from_a_pause_does_not_count():
    assert next_early_health(EARLY, starting(BEFORE), lambda *_: False) == EARLY
    assert next_early_health(EARLY, starting(AFTER), lambda *_: True) == EARLY


@pytest.mark.parametrize(
    "container",
    [
        CONTAINER,
        replace(CONTAINER, health="unhealthy"),
        replace(CONTAINER, state="exited", health=""),
        replace(CONTAINER, health="starting", started_at=AFTER),
    ],
)
def test_an_early_pass_is_forgotten_when_the_process_ends_or_the_engine_decides(container):
    assert next_early_health(EARLY, container, lambda *_: False) is None


class FakeExecEngine:
    """An engine whose execs end with ``codes``, in order; None never ends."""

    def __init__(self, *codes: int | Exception | None) -> None:
        self.codes = list(codes)
        self.output: list[bytes] = []
        self.begun = itertools.count()
        self.commands: list[tuple[str, Sequence[str]]] = []

    async def create_exec(self, container: str, command: Sequence[str]) -> str:
        await trio.lowlevel.checkpoint()
        self.commands.append((container, command))
        number = next(self.begun)
        if number >= len(self.codes):
            await trio.sleep_forever()
        code = self.codes[number]
        if isinstance(code, Exception):
            raise code
        return str(number)

    @asynccontextmanager
    async def start_attached(self, ident: str):
        async def pieces():
            for piece in self.output:
                await trio.lowlevel.checkpoint()
                yield piece

        async with aclosing(pieces()) as stream:
            yield stream

    wait_exit_code = Engine.wait_exit_code

    async def inspect_exec(self, ident: str) -> dict[str, object]:
        await trio.lowlevel.checkpoint()
        code = self.codes[int(ident)]
        assert not isinstance(code, Exception)
        return {"Running": code is None, "ExitCode": code}


async def health_changes(
    engine: FakeExecEngine, container: Container = CONTAINER, **options
) -> list[str]:
    """Check a container for a minute, and return the changes of its health."""
    changes: list[str] = []
    checker = HealthChecker(
        engine,
        lambda c: changes.append(checker.with_health(c).health),
        clock=lambda: AFTER,
        **options,
    )
    with trio.move_on_after(60):
        await checker.run([container])
    return changes


async def test_a_container_becomes_unhealthy_after_its_retries_and_recovers(autojump_clock):
    engine = FakeExecEngine(0, 1, 0, 1, 1, 0)
    assert await health_changes(engine) == ["unhealthy", "healthy"]
    assert engine.commands[0] == ("c1", ("true",))


async def test_health_checks_that_fail_while_a_container_is_paused_are_ignored(autojump_clock):
    assert await health_changes(FakeExecEngine(1, 1, 1), was_paused=lambda *_: True) == []


async def test_a_starting_container_becomes_healthy_when_a_check_passes(autojump_clock):
    assert await health_changes(FakeExecEngine(0), replace(CONTAINER, health="starting")) == [
        "healthy"
    ]


async def test_a_hanging_check_fails_and_is_not_started_again(autojump_clock):
    engine = FakeExecEngine(None)
    assert await health_changes(engine) == ["unhealthy"]
    assert len(engine.commands) == 1


async def test_a_check_that_the_engine_cannot_run_now_is_retried(autojump_clock):
    paused = EngineError("it is paused", status=409)
    slow = EngineUnavailable("no answer in time")
    assert await health_changes(FakeExecEngine(paused, slow, paused, 1, 1)) == ["unhealthy"]


async def test_a_check_whose_command_cannot_start_counts_as_failed(autojump_clock):
    """The engine would report such a container as unhealthy too."""
    missing = EngineError('exec: "curl": executable file not found in $PATH', status=400)
    assert await health_changes(FakeExecEngine(missing, missing, 0)) == ["unhealthy", "healthy"]


def frame(text: bytes) -> bytes:
    return b"\2\0\0\0" + len(text).to_bytes(4) + text


@pytest.mark.parametrize(
    ("code", "output", "expected"),
    [
        (7, [frame(b"no ")[:5], frame(b"no ")[5:] + frame(b"way\n")], (7, "no way\n")),
        (1, [frame(b"x" * 30_000)] * 100, (1, "x" * 4096)),
        (None, [], (-1, "Health check exceeded timeout (5s)")),
        (EngineError("no curl", status=400), [], (-1, "no curl")),
    ],
)
async def test_the_exit_code_and_output_of_the_last_health_check_are_stored(
    autojump_clock, code, output, expected
):
    engine = FakeExecEngine(code)
    engine.output = output
    checker = HealthChecker(engine, lambda _: None, clock=lambda: AFTER)
    with trio.move_on_after(60):
        await checker.run([CONTAINER])
    result = checker.with_health(CONTAINER).last_check
    assert (result.exit_code, result.output) == expected


async def test_a_restarted_container_keeps_the_health_that_the_engine_reports(autojump_clock):
    checker = HealthChecker(FakeExecEngine(1, 1), lambda _: None, clock=lambda: AFTER)
    with trio.move_on_after(60):
        await checker.run([CONTAINER])
    assert checker.with_health(CONTAINER).health == "unhealthy"
    assert checker.with_health(replace(CONTAINER, started_at=AFTER)).health == "healthy"
    assert checker.with_health(replace(CONTAINER, id="c2")).health == "healthy"
