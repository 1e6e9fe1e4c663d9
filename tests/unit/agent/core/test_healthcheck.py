"""Health checks that an engine forgot: which, and what they say."""

import itertools
from collections.abc import Sequence
from contextlib import aclosing, asynccontextmanager

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.core.healthcheck import (
    ContainerHealth,
    health_after_check,
    unchecked_containers,
)
from swarmlet.agent.tasks.prober import HealthChecker
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import Container, HealthCheck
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
ONE = Container(
    id="c1",
    task_id="t1",
    state="running",
    health="healthy",
    check=CHECK,
    started_at=BEFORE,
    checked_at=BEFORE,
)


@pytest.mark.parametrize(
    "one",
    [ONE, replace(ONE, health="starting", checked_at=Instant(0)), replace(ONE, state="paused")],
)
def test_what_outlived_the_last_engine_is_forgotten(one):
    assert unchecked_containers([one], ENGINE, OLD) == [one]


@pytest.mark.parametrize(
    "one",
    [
        replace(ONE, checked_at=AFTER),
        replace(ONE, started_at=AFTER, checked_at=Instant(0)),  # its first check is still to come
        replace(ONE, check=None),
        replace(ONE, state="exited"),
    ],
)
def test_others_are_not(one):
    assert unchecked_containers([one], ENGINE, OLD) == []


def test_engines_that_remember_are_left_alone():
    assert unchecked_containers([ONE], ENGINE, NEW) == []


def test_without_its_start_nothing_is_known():
    assert unchecked_containers([ONE], replace(ENGINE, started_at=Instant(0)), OLD) == []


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
def test_a_check_says(health, expected, *, passed):
    assert health_after_check(health, CHECK, passed=passed, age=Nanos(0)) == expected


def test_in_the_start_period_failures_do_not_count():
    """Until the container was healthy once."""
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
def test_the_check_of_a_container(config, command):
    found = convert.parse_container({"Id": "c1", "Config": config}).check
    assert (found and found.command) == command
    if found:
        assert (found.interval, found.timeout, found.retries) == (30 * SECOND, 30 * SECOND, 3)


class Engine:
    """Checks end as ``codes`` say, one after the other; None: it never ends."""

    def __init__(self, *codes: int | Exception | None) -> None:
        self.codes = list(codes)
        self.output: list[bytes] = []
        self.begun = itertools.count()
        self.commands: list[tuple[str, Sequence[str]]] = []

    async def create_exec(self, container: str, command: Sequence[str], *, attach: bool) -> str:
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

    async def exit_code(self, ident: str) -> int | None:
        await trio.lowlevel.checkpoint()
        code = self.codes[int(ident)]
        assert not isinstance(code, Exception)
        return code


async def healths(engine: Engine, one: Container = ONE, **options) -> list[str]:
    """How a container's health changes while it is checked."""
    found: list[str] = []
    prober = HealthChecker(
        engine, lambda c: found.append(prober.with_health(c).health), clock=lambda: AFTER, **options
    )
    with trio.move_on_after(60):
        await prober.run([one])
    return found


async def test_a_container_falls_ill_and_recovers(autojump_clock):
    engine = Engine(0, 1, 0, 1, 1, 0)
    assert await healths(engine) == ["unhealthy", "healthy"]
    assert engine.commands[0] == ("c1", ("true",))


async def test_checks_in_a_pause_do_not_count(autojump_clock):
    assert await healths(Engine(1, 1, 1), was_paused=lambda *_: True) == []


async def test_one_that_was_starting_becomes_healthy(autojump_clock):
    assert await healths(Engine(0), replace(ONE, health="starting")) == ["healthy"]


async def test_a_check_that_does_not_end_is_a_failure_and_is_not_begun_again(autojump_clock):
    engine = Engine(None)
    assert await healths(engine) == ["unhealthy"]
    assert len(engine.commands) == 1


async def test_one_that_cannot_be_checked_now_is_checked_later(autojump_clock):
    paused = EngineError("it is paused", status=409)
    slow = EngineUnavailable("no answer in time")
    assert await healths(Engine(paused, slow, paused, 1, 1)) == ["unhealthy"]


async def test_a_check_that_cannot_begin_has_failed(autojump_clock):
    """An image without a shell, say: its engine would call the container unhealthy too."""
    missing = EngineError('exec: "curl": executable file not found in $PATH', status=400)
    assert await healths(Engine(missing, missing, 0)) == ["unhealthy", "healthy"]


def frame(text: bytes) -> bytes:
    return b"\2\0\0\0" + len(text).to_bytes(4) + text


@pytest.mark.parametrize(
    ("code", "output", "expected"),
    [
        (7, [frame(b"no ")[:5], frame(b"no ")[5:] + frame(b"way\n")], (7, "no way\n")),
        (1, [frame(b"x" * 30_000)] * 100, (1, "x" * 4088)),
        (None, [], (-1, "Health check exceeded timeout (5s)")),
        (EngineError("no curl", status=400), [], (-1, "no curl")),
    ],
)
async def test_the_result_of_a_check_is_kept(autojump_clock, code, output, expected):
    engine = Engine(code)
    engine.output = output
    prober = HealthChecker(engine, lambda _: None, clock=lambda: AFTER)
    with trio.move_on_after(60):
        await prober.run([ONE])
    result = prober.with_health(ONE).last_check
    assert (result.exit_code, result.output) == expected


async def test_a_new_process_has_the_engines_word(autojump_clock):
    prober = HealthChecker(Engine(1, 1), lambda _: None, clock=lambda: AFTER)
    with trio.move_on_after(60):
        await prober.run([ONE])
    assert prober.with_health(ONE).health == "unhealthy"
    assert prober.with_health(replace(ONE, started_at=AFTER)).health == "healthy"
    assert prober.with_health(replace(ONE, id="c2")).health == "healthy"
