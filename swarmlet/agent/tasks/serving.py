"""Watches whether tasks serve: reads their open ports, and runs their readiness checks.

Ports are read from the kernel's table, so the application sees no connection.
"""

import math
import re
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from itertools import islice, takewhile
from pathlib import Path
from typing import Final, NamedTuple

import h11
import trio

from swarmlet.agent.core.healthcheck import WasPaused
from swarmlet.agent.core.serving import (
    WAITING_PAUSE,
    OpenPorts,
    Serving,
    ServingJudge,
    watched_ports,
)
from swarmlet.agent.tasks.prober import run_check
from swarmlet.agent.tasks.store import TaskHandle, TaskHandles
from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import Container, HealthCheckResult
from swarmlet.errors import EngineError, EngineUnavailable, NotFound
from swarmlet.model.listeners import OPEN_STATES, parse_sockets
from swarmlet.model.objects import TaskState
from swarmlet.model.serving import ReadinessCheck, readiness_check
from swarmlet.net.plan.constants import CHECK_PACKET
from swarmlet.runtime.clock import SECOND, WallClock
from swarmlet.runtime.polling import coarse_deadline

#: Seconds that a readiness check may take, unless its interval is longer.
CHECK_TIMEOUT: Final = 5.0

#: Bytes of an answer that are read, so that a server seldom writes to a closed connection.
_MAX_ANSWER: Final = 64 << 10

_PASSING: Final = range(200, 400)

#: Matches the interim responses, such as 103 Early Hints, at the start of an answer. 101 is final.
_INTERIM: Final = re.compile(rb"\A(?:HTTP/1\.[01] (?!101)1\d\d.*?\n\r?\n)+", re.DOTALL)


class _CheckResult(NamedTuple):
    """The result of a readiness check: ``failure`` says why it failed, or is ""."""

    failure: str = ""
    timed_out: bool = False


class ServingWatcher:
    """Keeps ``serving`` of each task up to date. ``describe`` explains a failed check."""

    def __init__(
        self,
        engine: Engine,
        handles: TaskHandles,
        *,
        clock: WallClock,
        was_paused: WasPaused,
        describe: Callable[[TaskHandle, HealthCheckResult, str], str],
    ) -> None:
        self._engine = engine
        self._handles = handles
        self._clock = clock
        self._was_paused = was_paused
        self._describe = describe
        self._watched: set[tuple[str, int]] = set()
        #: By container: the exec ID of a check that has timed out and may still run.
        self._unfinished: dict[str, str | None] = {}

    def watch(self, handle: TaskHandle, nursery: trio.Nursery) -> None:
        """Begin to watch a task's process, if it has one, and a port or a check."""
        container = handle.observed.container
        status = handle.observed.status
        if container is None or not container.running or handle.task.desired > TaskState.RUNNING:
            return
        if not _needs_watching(handle, container):
            handle.observe(serving=Serving())
        elif (container.id, container.pid) not in self._watched:
            self._watched.add((container.id, container.pid))
            last = Serving.reported_in(status) if status else Serving()
            handle.observe(serving=last._replace(is_pending=True))
            nursery.start_soon(self._follow, handle, container)

    async def _follow(self, handle: TaskHandle, container: Container) -> None:
        """Track whether a container's process is ready, until it ends or must stop."""
        check = readiness_check(handle.task.spec.container.labels)
        judge = ServingJudge(container, handle.observed.status, has_check=check is not None)
        began = trio.current_time()
        check_at = -math.inf
        port = 0
        while _needs_watching(handle, container):
            rule = handle.task.serving
            assert rule is not None
            ports: OpenPorts | None = OpenPorts()
            if watched_ports(rule, container):
                ports = await trio.to_thread.run_sync(open_ports, container)
            runs = handle.observed.state(handle.task) is TaskState.RUNNING
            judge.see_ports(rule, ports, trio.current_time() - began, runs=runs)

            # While a port is closed, the task is unready whatever its check says.
            due_check = check if judge.listens_as_required else None
            if due_check and trio.current_time() >= check_at:
                # A running task keeps its port, or a wrong change of a route would make all tasks
                # unready at once.
                if not (runs and port):
                    port = due_check.port or rule.http_port
                result = await self._check(handle, container, due_check._replace(port=port))
                if result is not None:
                    age = trio.current_time() - began
                    judge.see_check(result.failure, age, timed_out=result.timed_out)
                # A starting task is checked often, or each step of an update would take an
                # interval.
                pause = due_check.interval / SECOND if runs else WAITING_PAUSE
                check_at = trio.current_time() + pause

            verdict = judge.verdict(trio.current_time() - began)
            # The process may have ended meanwhile. Its closed ports would then pass for the cause.
            is_alive = _needs_watching(handle, container) and not handle.halted
            if is_alive and verdict and verdict != handle.observed.serving:
                handle.observe(serving=verdict)
                handle.wake()

            wake_at = coarse_deadline(judge.pause(rule, trio.current_time() - began))
            await trio.sleep_until(min(wake_at, check_at) if due_check else wake_at)
        self._watched.discard((container.id, container.pid))
        self._unfinished.pop(container.id, None)

    async def _check(
        self, handle: TaskHandle, container: Container, check: ReadinessCheck
    ) -> _CheckResult | None:
        """Run one check. Returns None if it does not count."""
        timeout = max(CHECK_TIMEOUT, check.interval / SECOND)
        began = self._clock()
        if check.command:
            try:
                result = await self._run_command(handle, container, check.command, timeout)
            except (EngineError, EngineUnavailable, NotFound):
                return None  # it is paused, or about to end, or the engine is slow
        else:
            main = self._handles.main_of(handle)
            address = ((main and main.observed.container) or container).address
            result = await _run_request(address, check, timeout)
        if result.failure and self._was_paused(container.id, began, self._clock()):
            return None  # a paused process cannot answer
        return result

    async def _run_command(
        self, handle: TaskHandle, container: Container, command: str, seconds: float
    ) -> _CheckResult:
        began = self._clock()
        running = self._unfinished.get(container.id)
        code, output, self._unfinished[container.id] = await run_check(
            self._engine, container.id, ("/bin/sh", "-c", command), seconds, running
        )
        if output is None:
            failure = f"readiness check failed: no answer within {seconds:g}s"
            return _CheckResult(failure, timed_out=True)
        result = HealthCheckResult(
            exit_code=code, output=output, started_at=began, ended_at=self._clock()
        )
        return _CheckResult("" if result.passed else self._describe(handle, result, "readiness"))


async def _run_request(address: str, check: ReadinessCheck, seconds: float) -> _CheckResult:
    path = check.path.partition("?")[0]
    head = f"readiness check failed: {path} at port {check.port}"
    try:
        problem = await http_problem(address, check.port, check.path, seconds)
    except trio.TooSlowError:
        return _CheckResult(f"{head} gave no answer within {seconds:g}s", timed_out=True)
    return _CheckResult(f"{head} {problem}" if problem else "")


def _needs_watching(handle: TaskHandle, container: Container) -> bool:
    """Whether a task has a port or readiness check to watch, and runs without being stopped."""
    task = handle.task
    if task.serving is None or task.desired > TaskState.RUNNING or not handle.runs(container):
        return False
    return bool(
        watched_ports(task.serving, container) or readiness_check(task.spec.container.labels)
    )


def is_in_container(pid: int, container_id: str) -> bool:
    """Whether a process is in the container's control group, which is named after it."""
    try:
        return container_id in Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return False


def open_ports(container: Container) -> OpenPorts | None:
    """The ports in a container's network namespace; None if they cannot be read. Blocks."""
    if not is_in_container(container.pid, container.id):
        return None
    rows: list[str] = []
    for name in ("tcp", "tcp6"):
        try:
            with Path(f"/proc/{container.pid}/net/{name}").open(encoding="ascii") as table:
                # Listeners come first, and a busy server has many connections.
                listeners = islice(table, 1, None)
                rows += takewhile(lambda row: row.split()[3] == OPEN_STATES["tcp"], listeners)
        except OSError:
            if name == "tcp":  # a kernel may have no IPv6
                return None
    sockets = set(parse_sockets("".join(("\n", *rows)), "tcp"))
    local = {sock for sock in sockets if sock.address and ip_address(sock.address).is_loopback}
    return OpenPorts(*(frozenset(sock.port for sock in part) for part in (sockets - local, local)))


async def _connect(address: str, port: int) -> trio.SocketStream:
    """Open a connection, marked so that sleep, autoscaling and releases count it as no client."""
    sock = trio.socket.socket()
    try:
        with suppress(PermissionError):
            sock.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_MARK, CHECK_PACKET)
        await sock.connect((address, port))
    except BaseException:
        sock.close()
        raise
    return trio.SocketStream(sock)


async def http_problem(address: str, port: int, path: str, seconds: float) -> str:
    """Why a GET request got no status from 200 to 399; "" if it got one.

    Raises trio.TooSlowError if no status came in time.
    """
    if not address:
        return "cannot be asked: the task has no address"
    http = h11.Connection(h11.CLIENT)
    headers = [("Host", f"{address}:{port}"), ("User-Agent", "swarmlet"), ("Connection", "close")]
    request = http.send(h11.Request(method="GET", target=path, headers=headers))
    answer = b""
    with trio.move_on_after(seconds) as scope, suppress(trio.BrokenResourceError):
        try:
            stream = await _connect(address, port)
        except OSError:
            return "accepts no connection"
        async with stream:
            await stream.send_all(request)
            while len(answer) < _MAX_ANSWER:
                chunk = await stream.receive_some()
                if not chunk:
                    break
                answer += chunk
                if b"\r\n\r\n" in _INTERIM.sub(b"", answer):
                    # The final head has come, and the body may never end.
                    scope.deadline = min(scope.deadline, trio.current_time() + 0.1)
    final = _INTERIM.sub(b"", answer)
    if final or scope.cancelled_caught:  # otherwise an interim status is all that the server said
        answer = final
    if status := _status_code(http, answer):
        return "" if status in _PASSING else f"answered {status}"
    if scope.cancelled_caught:
        raise trio.TooSlowError
    return "gave no HTTP answer"


def _status_code(http: h11.Connection, answer: bytes) -> int | None:
    """The status code of an HTTP response, even an incomplete one; None if it is not HTTP."""
    # Only the version and the status count. A check is often answered by a line of shell, with no
    # valid head, and such a task would never be ready.
    status_line = answer[: len(b"HTTP/1.1 200")]
    http.receive_data(status_line + b"\r\n\r\n")
    try:
        head = http.next_event()
    except h11.RemoteProtocolError:
        return None
    return head.status_code if isinstance(head, h11.Response | h11.InformationalResponse) else None
