"""Reading ports from the kernel, and running readiness checks."""

import os
import socket
from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from swarmlet.agent.core.check_report import describe_failure
from swarmlet.agent.core.lifecycle import ObservedTask
from swarmlet.agent.core.serving import Serving
from swarmlet.agent.tasks import serving
from swarmlet.agent.tasks.store import TaskHandle, TaskHandles
from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import Container
from swarmlet.model import causes
from swarmlet.model.objects import TaskCause, TaskState, TaskStatus
from swarmlet.model.serving import COMMAND, HTTP, ServingRule

from tests.rig import task

OWN = Container(id="c" * 64, task_id="t", state="running", pid=os.getpid())


def test_only_listening_sockets_are_read_and_only_from_the_right_process(monkeypatch):
    assert serving.open_ports(OWN) is None
    monkeypatch.setattr(serving, "is_in_container", lambda *_: True)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as client:
            public, local = serving.open_ports(OWN)
            assert port in local - public
            assert client.getsockname()[1] not in local | public


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        (b"HTTP/1.1 204 No Content\r\n\r\n", ""),
        (b"HTTP/1.0 302 Found\r\nLocation: /elsewhere\r\n\r\n", ""),
        (b"HTTP/1.1 200 OK\nready\n", ""),
        (b"HTTP/1.1 200", ""),
        (rb"HTTP/1.1 200\r\n\r\nready", ""),  # from an echo that does not expand escapes
        (b"HTTP/1.1 200 OK\r\rready", ""),
        (b"HTTP/1.1 200\tOK\r\n\r\n", ""),
        (rb"HTTP/1.1 503\n\n", "answered 503"),
        (b"HTTP/1.1 20\r\n\r\n", "gave no HTTP answer"),
        (b"HTTP/1.1 100 Continue\r\n\r\n", "answered 100"),
        (b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" * 2 + b"HTTP/1.1 200 OK\r\n\r\n", ""),
        (b"HTTP/1.1 103\n\nHTTP/1.1 503\n\n", "answered 503"),
        (b"HTTP/1.1 101\r\n\r\nHTTP/1.1 200\r\n\r\n", "gave no HTTP answer"),
        (b"", "gave no HTTP answer"),
        (b"HTTP/1.1 503 Busy\r\n\r\n", "answered 503"),
        (b"-ERR unknown command\r\n", "gave no HTTP answer"),
    ],
)
async def test_an_http_check_passes_with_a_status_below_400(nursery, answer, problem):
    async def respond(stream):
        with suppress(trio.BrokenResourceError):
            assert (await stream.receive_some()).startswith(b"GET /ready HTTP/1.1\r\n")
            await stream.send_all(answer)

    (listener,) = await nursery.start(partial(trio.serve_tcp, respond, 0, host="127.0.0.1"))
    port = listener.socket.getsockname()[1]
    assert await serving.http_problem("127.0.0.1", port, "/ready", 30) == problem


async def test_an_http_check_waits_for_the_status_that_follows_early_hints(
    nursery, monkeypatch, autojump_clock
):
    async def respond(stream):
        await stream.send_all(b"HTTP/1.1 103 Early Hints\r\n\r\n")
        await trio.sleep(2)
        with suppress(trio.BrokenResourceError):
            await stream.send_all(b"HTTP/1.1 200 OK\r\n\r\n")

    async def connect(_address, _port):
        client, server = trio.testing.memory_stream_pair()
        nursery.start_soon(respond, server)
        return client

    monkeypatch.setattr(serving, "_connect", connect)
    assert await serving.http_problem("127.0.0.1", 80, "/", 5) == ""
    with pytest.raises(trio.TooSlowError):
        await serving.http_problem("127.0.0.1", 80, "/", 1)


class HangingEngine:
    """Its commands end only when ``code`` is set."""

    def __init__(self) -> None:
        self.started, self.code = 0, None

    async def create_exec(self, *_, **__) -> str:
        self.started += 1
        return "exec"

    @asynccontextmanager
    async def start_attached(self, _ident):
        send, receive = trio.open_memory_channel(0)
        send.close()
        yield receive

    wait_exit_code = Engine.wait_exit_code

    async def inspect_exec(self, _ident):
        return {"Running": self.code is None, "ExitCode": self.code}


def watcher(engine=None, describe=lambda _handle, result, _kind: result.output):
    return serving.ServingWatcher(
        engine,
        TaskHandles(),
        clock=lambda: 0,
        was_paused=lambda *_: False,
        describe=describe,
    )


async def test_the_http_check_of_a_running_task_ignores_a_change_of_its_port(
    nursery, autojump_clock, monkeypatch
):
    async def answer(_address, port, *_):
        await trio.lowlevel.checkpoint()
        return "" if port == 80 else "accepts no connection"

    monkeypatch.setattr(serving, "http_problem", answer)
    assignment = replace(task(labels={HTTP.name: "/"}), state=TaskState.RUNNING)
    handle = TaskHandle(assignment, ObservedTask(container=OWN))
    for port in (80, 81):
        handle.task = replace(assignment, serving=ServingRule(http_port=port))
        if port == 80:
            watcher().watch(handle, nursery)
        await trio.sleep(60)
        assert handle.observed.serving == Serving()


async def test_a_command_that_hangs_is_not_started_again(nursery, autojump_clock):
    engine = HangingEngine()
    assignment = replace(task(labels={COMMAND.name: "check"}), serving=ServingRule())
    handle = TaskHandle(assignment, ObservedTask(container=OWN))
    watcher(engine).watch(handle, nursery)
    await trio.sleep(100)
    assert (engine.started, handle.observed.serving.cause) == (1, TaskCause.CHECK_TIMED_OUT)
    engine.code = 0
    await trio.sleep(10)
    assert not handle.observed.serving.unready


async def cause_after_a_minute(nursery, labels, **options):
    assignment = replace(task(labels=labels), serving=ServingRule(http_port=80))
    handle = TaskHandle(assignment, ObservedTask(container=replace(OWN, address="127.0.0.1")))
    watcher(**options).watch(handle, nursery)
    await trio.sleep(60)
    return handle.observed.serving.cause


async def test_a_readiness_timeout_is_reported_as_such_even_if_the_checks_output_is_hidden(
    nursery, autojump_clock
):
    """As it is when the file of a secret cannot be read."""
    options = {
        "engine": HangingEngine(),
        "describe": lambda _handle, result, kind: describe_failure(result, None, kind),
    }
    cause = await cause_after_a_minute(nursery, {COMMAND.name: "check"}, **options)
    assert cause is TaskCause.CHECK_TIMED_OUT


async def test_a_failed_check_whose_output_mentions_a_timeout_does_not_count_as_timed_out(
    nursery, autojump_clock, monkeypatch
):
    output = "readiness check failed: no answer within 5s"
    monkeypatch.setattr(serving, "run_check", AsyncMock(return_value=(1, output, None)))
    assert await cause_after_a_minute(nursery, {COMMAND.name: "check"}) is TaskCause.UNREADY


async def test_an_http_check_without_an_answer_times_out(nursery, autojump_clock, monkeypatch):
    streams = []

    async def connect(*_):
        await trio.lowlevel.checkpoint()
        streams.extend(trio.testing.memory_stream_pair())
        return streams[-1]

    monkeypatch.setattr(serving, "_connect", connect)
    assert await cause_after_a_minute(nursery, {HTTP.name: "/"}) is TaskCause.CHECK_TIMED_OUT


@pytest.mark.parametrize("labels", [{COMMAND.name: "check"}, {HTTP.name: "/ready?all"}])
async def test_older_managers_can_tell_a_timeout_of_the_check_from_the_text_of_the_status(
    nursery, autojump_clock, monkeypatch, labels
):
    """While a manager runs 0.4, the cause is not stored, and budgets have only this text."""
    monkeypatch.setattr(serving, "http_problem", AsyncMock(side_effect=trio.TooSlowError))
    assignment = replace(task(labels=labels), serving=ServingRule(http_port=80))
    handle = TaskHandle(assignment, ObservedTask(container=OWN))
    watcher(HangingEngine()).watch(handle, nursery)
    await trio.sleep(60)
    stored = TaskStatus(state=TaskState.RUNNING, at=0, unready=handle.observed.serving.unready)
    assert causes.of_task(stored) is TaskCause.CHECK_TIMED_OUT
