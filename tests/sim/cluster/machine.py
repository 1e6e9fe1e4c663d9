"""A machine: its disk, clock and engine, and the daemon that its service manager keeps running."""

import contextvars
import random
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio
import trio._core._run
from swarmlet.api.http.http1 import HttpServer
from swarmlet.api.server import Api
from swarmlet.config import DaemonConfig
from swarmlet.daemon import start_delay
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import DiskFailed, EngineError, EngineUnavailable, first_of
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.daemon_ports import PORTS
from swarmlet.model.objects import HostShutdown
from swarmlet.model.specs import Role
from swarmlet.node.node import LocalNode
from swarmlet.runtime.clock import Instant
from swarmlet.security import ca
from swarmlet.state.commands import FORMAT

from tests.sim.cluster.disk import Disk, Image, read_image, write_image
from tests.sim.cluster.engine import MachineEngine
from tests.sim.cluster.local_socket import socket_pair

#: The daemon that the running code belongs to.
PROCESS: contextvars.ContextVar["Process"] = contextvars.ContextVar("process")


class Answer(NamedTuple):
    """An API response. ``status`` is 0 if none came; ``is_stale`` marks possibly old data."""

    status: int
    body: object = None
    is_stale: bool = False

    @property
    def ok(self) -> bool:
        return 200 <= self.status < 300


class Process:
    """One run of a daemon. Once it is dead, whatever its tasks still do has no effect."""

    def __init__(self, machine: "Machine") -> None:
        self.machine = machine
        self.is_alive = True
        self.node: LocalNode | None = None
        self.api: Api | None = None
        self.scope = trio.CancelScope()
        self.nursery: trio.Nursery | None = None
        self.image_at_death: Image | None = None
        self.memory_at_death: Image = {}
        self.boot = machine.boots
        self.context = contextvars.Context()
        self.context.run(PROCESS.set, self)

    def start_soon(self, function, *arguments) -> None:
        self.context.run(self.nursery.start_soon, function, *arguments)

    def serve(self, stream: trio.abc.HalfCloseableStream, caller=None) -> None:
        """Serve a connection to the API: of an admin, or with the rights of ``caller``."""
        server = HttpServer(partial(self.api.handle, caller=caller)) if caller else self.api.http
        self.start_soon(server.serve_stream, stream)

    @property
    def membership(self):
        return self.node._membership_state.membership if self.node and self.is_alive else None

    @property
    def manager(self):
        return self.membership and self.membership.role_manager.manager

    def history(self):
        """Return this manager's state in the checks' history tree, if it is a manager."""
        manager = self.manager
        return manager and self.machine.world.checks.histories.get(manager.replica)

    async def run(self) -> None:
        """Start the node as ``swarmlet daemon`` does, but without sockets and signals."""
        machine = self.machine
        config = DaemonConfig(
            state_dir=str(machine.disk.root),
            socket=str(machine.socket),
            managers=machine.managers_setting,
            **(machine.host.settings if machine.host else {}),
        )
        rng = random.Random(machine.world.rng.getrandbits(64))
        engine = machine.engine.client(self)
        self.node = LocalNode(config, engine=engine, now=machine.wall_clock, rng=rng)
        await self.nursery.start(self.node.run)
        audit_log = None
        if machine.host:
            audit_log = self.node.audit_log
            self.nursery.start_soon(audit_log.run)
            await self.nursery.start(self.node.ports.run, dict.fromkeys(PORTS, _hold_port))
        self.api = Api(self.node, engine.http, FEATURE_ROUTES, audit_log=audit_log)


async def _hold_port(_listeners) -> None:
    """Keep an optional port open without serving it, since no laptop speaks TLS."""
    await trio.sleep_forever()


class Stall(trio.abc.Instrument):
    """Keeps the tasks of a daemon from running. Its clocks go on, so its timers expire."""

    def __init__(self, process: Process | None) -> None:
        self._process = process
        self._runnable = trio._core._run.GLOBAL_RUN_CONTEXT.runner.runq
        self._held: list[trio.lowlevel.Task] = []
        trio.lowlevel.add_instrument(self)

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        if self._process is not None and task.context.get(PROCESS) is self._process:
            self._runnable.remove(task)
            self._held.append(task)

    def end(self) -> None:
        trio.lowlevel.remove_instrument(self)
        self._runnable.extend(self._held)


class Machine:
    def __init__(self, world, number: int, root: Path) -> None:
        self.world = world
        self.name = f"n{number}"
        self.hostname = self.name
        self.address = f"192.0.2.{10 + number}"
        self.root = root
        self.socket = root / "swarmlet.sock"
        self.disk = Disk(root / "state", self.step, self._on_commit)
        #: Its ``/run``, which outlives a daemon but not a boot.
        self.memory = root / "run"
        self.memory.mkdir()
        self.engine = MachineEngine(self, root / "engine")
        #: A :class:`.host.host.Host`, in tests of commands.
        self.host = None
        self.process: Process | None = None
        self.has_power = True
        #: Set while the machine stands still: it runs nothing, and answers no packet.
        self.stall: Stall | None = None
        self.boots = 0
        #: Whether the service manager starts the daemon.
        self.is_enabled = True
        #: Set while the machine shuts down in order.
        self.shutdown: HostShutdown | None = None
        self.clock_error = 0
        #: The newest log format that its daemon claims to read.
        self.reads = FORMAT
        self.managers_setting = ""
        self._last_node_id = ""
        #: A fault to inject after some more steps of the daemon: syncs and log lines.
        self._trap = None
        self._steps_left = 0
        self._changed = trio.Event()
        self._ended = trio.Event()
        self._ended.set()

    def __repr__(self) -> str:
        return self.name

    def wall_clock(self) -> Instant:
        return Instant(self.world.true_time() + self.clock_error)

    @property
    def is_up(self) -> bool:
        return bool(self.process and self.process.is_alive and self.process.api)

    @property
    def is_running(self) -> bool:
        return self.has_power and not self.stall

    @property
    def membership(self):
        return self.process and self.process.membership

    @property
    def manager(self):
        return self.process and self.process.manager

    @property
    def node_id(self) -> str:
        return self.membership.identity.node_id if self.membership else ""

    @property
    def last_node_id(self) -> str:
        """The machine's node id, also while its daemon is not running."""
        self._last_node_id = self.node_id or self._last_node_id
        return self._last_node_id

    @last_node_id.setter
    def last_node_id(self, node_id: str) -> None:
        self._last_node_id = node_id

    def set_trap(self, steps: int, trap) -> None:
        self._steps_left, self._trap = steps, trap

    def step(self) -> None:
        self._steps_left -= 1
        if self._trap and self._steps_left < 0:
            trap, self._trap = self._trap, None
            trap(self)

    def _on_commit(self, before: Image, after: Image) -> None:
        self.world.checks.on_disk_commit(self, before, after)

    async def supervise(self) -> None:
        """Start the daemon whenever it should run, with systemd's restart delays."""
        failures = 0
        while True:
            while not (self.has_power and self.is_enabled):
                self._changed = trio.Event()
                await self._changed.wait()
            last = self.process
            write_image(
                self.memory, last.memory_at_death if last and last.boot == self.boots else {}
            )
            process = self.process = Process(self)
            self._ended = trio.Event()
            failures = failures + 1 if await self._run(process) else 0
            self.engine.cut_streams()
            if process.image_at_death is not None:
                self.disk.restore(process.image_at_death)
            self._ended.set()
            await trio.sleep(self.world.rng.uniform(0.3, 1.5) + start_delay(failures))

    async def _run(self, process: Process) -> bool:
        """Run a daemon until it ends; returns whether it failed by itself."""
        try:
            with process.scope:
                async with trio.open_nursery() as process.nursery:
                    process.start_soon(process.run)
                    await trio.sleep_forever()
        except* Exception as group:  # noqa: BLE001 - a daemon may end of anything
            if process.is_alive:
                failure = first_of(group, DiskFailed)
                self.world.note(self, "daemon-ended", reason=failure and "disk")
                if failure is None or self._is_worker():  # which continues with a full disk
                    reason = "".join(traceback.format_exception(group, limit=-8))
                    self.world.checks.fail(8, f"the daemon of {self} ended:\n{reason}")
        has_failed = process.is_alive
        self.kill()
        return has_failed

    def _is_worker(self) -> bool:
        identity = self.disk.root.joinpath("identity/node.pem")
        text = identity.read_text() if identity.exists() else ""
        certificate = text[text.find("-----BEGIN CERTIFICATE") :]
        return bool(text) and ca.subject_of_pem(certificate).role is Role.WORKER

    def kill(self, image: Image | None = None) -> None:
        """End the daemon at once, as SIGKILL does."""
        self.resume()
        process = self.process
        if process is not None and process.is_alive:
            self.world.checks.on_daemon_end(self)
            self._last_node_id = self.last_node_id
            process.is_alive = False
            process.image_at_death = self.disk.image() if image is None else image
            process.memory_at_death = read_image(self.memory)
            process.scope.cancel()
            self.engine.paused.clear()  # the guard of a pause thaws
            self.world.network.disconnect(process)

    def stand_still(self) -> None:
        self.stall = Stall(self.process)
        self.world.network.changed()

    def resume(self) -> None:
        if stall := self.stall:
            self.stall = None
            stall.end()
            self.world.network.changed()

    def power_off(self) -> None:
        if self.has_power:
            self.has_power = False
            self.world.network.changed()
            self.kill(dict(self.disk.durable) if self.world.rng.random() < 0.7 else None)
            self.engine.lose_power()

    def power_on(self) -> None:
        if not self.has_power:
            self.has_power, self.boots = True, self.boots + 1
            self.world.network.changed()
        self.is_enabled = True
        self._changed.set()

    async def shut_down(self, shutdown: HostShutdown = HostShutdown.REBOOT) -> None:
        """Switch the machine off in order, as systemd does; :meth:`power_on` boots it again."""
        self.shutdown = shutdown
        await self.stop_daemon()
        self.power_off()
        self.shutdown = None

    async def stop_daemon(self) -> None:
        """Stop the daemon as ``systemctl stop`` does; :meth:`power_on` starts it again."""
        self.is_enabled = False
        if self.is_up:
            process, stopped = self.process, trio.Event()

            async def say_goodbye() -> None:
                await process.node.stop(self.shutdown)
                stopped.set()

            process.start_soon(say_goodbye)
            while process.is_alive and not stopped.is_set():  # another fault may kill it
                with trio.move_on_after(0.5):
                    await stopped.wait()
        self.kill()
        await self.wait_ended()

    async def wait_ended(self) -> None:
        await self._ended.wait()

    async def call(self, method: str, path: str, body: object = None, caller=None) -> Answer:
        """Send a request to this machine's API: as an admin, or with the rights of ``caller``."""
        process = self.process

        async def connect() -> trio.abc.HalfCloseableStream:
            await trio.sleep(0.0001)
            if not (self.is_up and self.process is process):
                raise EngineUnavailable("no daemon")
            client_end, server_end = socket_pair()
            process.serve(server_end, caller)
            return client_end

        data = b"" if body is None else msgspec.json.encode(body)
        answer = Answer(0)
        with suppress(EngineUnavailable):
            try:
                reply = await EngineHttpClient(connect).request(method, path, seconds=60, body=data)
                decoded = msgspec.json.decode(reply.body) if reply.body.strip() else None
                answer = Answer(reply.status, decoded, bool(reply.header(b"swarmlet-stale")))
            except EngineError as exc:
                answer = Answer(exc.status, exc.message)
        return answer if process and process.is_alive else Answer(0)
