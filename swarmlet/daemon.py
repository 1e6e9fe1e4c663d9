"""``swarmlet daemon``: the composition root, the only module that builds the whole object graph.

It connects settings → :class:`~swarmlet.node.node.LocalNode` (this machine in its cluster) → API
server, on one trio event loop. SIGTERM ends the session and leaves every container running, unless
the whole host shuts down.
"""

import errno
import os
import resource
import signal
import socket
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

import trio
from msgspec.structs import replace

from swarmlet import __version__
from swarmlet.agent import api_socket
from swarmlet.api.http.http1 import HttpLimits, HttpServer
from swarmlet.api.http.transports import listening
from swarmlet.api.server import Api
from swarmlet.api.tcp_server import RemoteApi
from swarmlet.config import (
    SOURCES,
    DaemonConfig,
    LoadedConfig,
    load,
)
from swarmlet.engine.client import Engine
from swarmlet.errors import InvalidInput, SwarmletError, Unavailable, first_error, first_of
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model import daemon_ports
from swarmlet.model.access import viewer_socket
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.https.acme_settings import LETS_ENCRYPT, parse_directory
from swarmlet.model.objects import HostShutdown
from swarmlet.node.node import LocalNode
from swarmlet.obs import log_format
from swarmlet.runtime import clock, garbage, lazy, log, protection
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.lazy import LazyModule, UpgradeGuard

if TYPE_CHECKING:
    from swarmlet.features.web import server as web_server
else:
    web_server = LazyModule("swarmlet.features.web.server")


#: Timeout in seconds for systemctl. A busy machine that shuts down answers slowly, and without an
#: answer its tasks would be stopped without warning to their clients.
SYSTEMCTL_TIMEOUT: Final = 120.0

#: How often to try systemctl. It has a timeout of its own, so it can fail on a busy machine.
SYSTEMCTL_ATTEMPTS: Final = 5

#: The systemd targets after which a machine comes back by itself.
REBOOT_TARGETS: Final = frozenset({"reboot.target", "kexec.target", "soft-reboot.target"})

#: Seconds by which the daemon extends systemd's stop timeout, again and again, while tasks stop.
STOP_EXTENSION: Final = 60.0

#: The limit of file descriptors that the daemon sets (the unit's LimitNOFILE).
DESCRIPTORS: Final = 65_536

#: Concurrent connections to the metrics port. Each Prometheus server needs one.
COLLECTORS: Final = 16

#: Concurrent connections to a task's viewer socket. A log shipper needs one for each container.
VIEWER_CONNECTIONS: Final = 1024

#: A start counts as failed if the daemon exits within this many seconds.
STARTED_AFTER: Final = 60.0

#: Maximum delay in seconds before a start that follows failed ones.
LONGEST_PAUSE: Final = 20.0

#: The unit's TimeoutStartSec. It is extended by the delay before a start.
START_TIMEOUT: Final = 300.0


def notify(message: str) -> None:
    """Send a message to systemd (sd_notify(3)). Does nothing without systemd."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address[1:]
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as out:
        out.sendto(message.encode(), address)


def _extend_timeout(seconds: float) -> None:
    """Ask systemd to wait this long, from now, for the daemon to start or stop."""
    notify(f"EXTEND_TIMEOUT_USEC={round(seconds * 1e6)}")


def watchdog_period() -> float | None:
    """Seconds between two watchdog messages to systemd; None if the watchdog is off."""
    micros = os.environ.get("WATCHDOG_USEC")
    return int(micros) / 2e6 if micros else None


async def _watchdog() -> None:
    """Ping systemd's watchdog, so that a daemon with a blocked event loop is restarted."""
    period = watchdog_period()
    while period is not None:
        notify("WATCHDOG=1")
        await trio.sleep(period)


def raise_descriptors() -> int:
    """Raise the limit of file descriptors up to :data:`DESCRIPTORS`; return the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(DESCRIPTORS, hard)
    if soft >= limit:
        return soft
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return limit


async def host_shutdown() -> HostShutdown | None:
    """How the whole machine is shutting down, according to systemd; None if it is not."""
    if not await trio.Path("/run/systemd/system").exists():
        return None
    command = ["/usr/bin/systemctl", "list-jobs", "--no-legend", "--full"]
    # The unit's own timeout would kill the daemon while it waits for the answer.
    _extend_timeout(SYSTEMCTL_TIMEOUT + STOP_EXTENSION)
    with trio.move_on_after(SYSTEMCTL_TIMEOUT), suppress(OSError):
        for _ in range(SYSTEMCTL_ATTEMPTS):
            result = await trio.run_process(command, capture_stdout=True, check=False)
            if result.returncode == 0:
                return shutdown_in_jobs(result.stdout.decode(errors="replace"))
    log.warning(
        "systemd-does-not-answer",
        consequence="the tasks keep running; if the machine shuts down, they end without warning",
    )
    return None


def shutdown_in_jobs(jobs: str) -> HostShutdown | None:
    """The shutdown that systemd's jobs are part of. A line has a job's ID, unit, type and state."""
    rows = (line.split() for line in jobs.splitlines())
    starting = {row[1] for row in rows if row[2:3] == ["start"]}
    if starting & REBOOT_TARGETS:
        return HostShutdown.REBOOT
    return HostShutdown.POWER_OFF if "shutdown.target" in starting else None


async def _extend_stop_timeout() -> NoReturn:
    """Keep systemd from killing the daemon while tasks use their grace periods."""
    while True:
        _extend_timeout(STOP_EXTENSION)
        await trio.sleep(STOP_EXTENSION / 6)


def start_delay(failed: int) -> float:
    """Seconds to wait before a start, after ``failed`` consecutive failed starts.

    The first restarts are immediate: a node that is silent for 3.3 s loses its tasks.
    """
    return 0.0 if failed < 3 else min(2.0 ** (failed - 3), LONGEST_PAUSE)


class StartCounter:
    """Counts consecutive failed starts, in a file that systemd removes when the unit stops.

    systemd's RestartSteps never resets, so it would delay a daemon that crashed a few times a year.
    """

    def __init__(self, directory: Path) -> None:
        self._file = directory / "starts"

    def record(self, now: float) -> int:
        """Record a start at ``now`` (seconds since boot); return how many failed before it."""
        failed = 0
        with suppress(OSError, ValueError):  # the file is missing or invalid
            before, timestamp = self._file.read_text().split()
            failed_soon = now - float(timestamp) < STARTED_AFTER + start_delay(int(before))
            failed = int(before) + 1 if failed_soon else 0
        with suppress(OSError):  # the daemon must start in order to report a full disk
            self._file.write_text(f"{failed} {now}")
        return failed

    def reset(self) -> None:
        """Clear the count after a clean stop, so that the next start is not delayed."""
        with suppress(OSError):
            self._file.unlink(missing_ok=True)


def delay_start(starts: StartCounter) -> None:
    """Sleep before a start if the previous starts failed."""
    seconds = start_delay(starts.record(time.monotonic()))
    if not seconds:
        return
    log.warning(
        "start-delayed",
        seconds=seconds,
        advice="the log lines above say why swarmletd ended; systemctl restart swarmletd starts "
        "it now",
    )
    _extend_timeout(seconds + START_TIMEOUT)
    notify(f"STATUS=swarmletd ended soon after each start; it starts again in {seconds:g} s")

    def stop(*_: object) -> NoReturn:
        starts.reset()
        sys.exit()

    previous_handler = signal.signal(signal.SIGTERM, stop)
    try:
        time.sleep(seconds)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
    notify("STATUS=")


async def run(config: DaemonConfig) -> None:
    """Run the daemon until SIGTERM or SIGINT. Raises SwarmletError for a fatal error."""
    log.info("starting", version=__version__, state_dir=config.state_dir)
    limits = HttpLimits.for_descriptor_limit(raise_descriptors())
    path = Path(config.socket)
    # Listen before the node runs, because its tasks may mount the socket.
    with listening(path) as listener:
        engine = Engine(Path(config.engine_socket), api=path)
        async with trio.open_nursery() as nursery:
            node = LocalNode(config, engine=engine, now=clock.wall_clock, rng=clock.system_rng())
            api = Api(node, engine.http, FEATURE_ROUTES, limits=limits, audit_log=node.audit_log)
            nursery.start_soon(node.audit_log.run)
            node.viewer_sockets.serve_with(partial(serve_viewer, api), nursery)
            await nursery.start(node.run)
            await nursery.start(api.http.serve, listener)
            retry = Backoff(rng=clock.system_rng())
            nursery.start_soon(api_socket.remount_sockets, engine, path, node.viewer_sockets, retry)
            servers = {
                daemon_ports.API: partial(serve_clients, api, node, limits),
                daemon_ports.METRICS: partial(serve_metrics, api),
                daemon_ports.WEB: partial(serve_web, api, node),
            }
            loaders = {daemon_ports.WEB: partial(lazy.load, web_server)}
            await nursery.start(node.ports.run, servers, loaders)
            nursery.start_soon(_watchdog)
            nursery.start_soon(garbage.run)
            nursery.start_soon(garbage.release_after_work)
            notify("READY=1")
            log.info("ready", socket=config.socket)
            await _until_stopped()
            notify("STOPPING=1")
            shutdown = await host_shutdown()
            log.info("stopping", host=shutdown)
            if shutdown is not None:
                nursery.start_soon(_extend_stop_timeout)
            await node.stop(shutdown)
            nursery.cancel_scope.cancel()


async def serve_clients(
    api: Api, node: LocalNode, limits: HttpLimits, listeners: list[trio.SocketListener]
) -> None:
    """Serve the API to clients with a certificate, until cancelled."""
    remote = RemoteApi(
        api.handle, node, hosts=node.ports.api_hosts, limits=limits, auditor=api.auditor
    )
    await remote.serve(listeners)


async def serve_web(api: Api, node: LocalNode, listeners: list[trio.SocketListener]) -> None:
    await lazy.load(web_server)
    await web_server.serve(api.handle, node, node.ports.api_hosts, listeners)


async def serve_viewer(
    api: Api, path: Path, task_name: str, *, task_status: trio.TaskStatus[None]
) -> None:
    """Serve the API with a viewer's rights to one task, until cancelled."""
    caller = Caller(role=ClientRole.VIEWER, name=task_name, address=viewer_socket.ADDRESS)
    limits = HttpLimits(connections=VIEWER_CONNECTIONS, drain_seconds=0)
    with listening(path) as listener:
        await trio.Path(path).chmod(0o666)
        server = HttpServer(partial(api.handle, caller=caller), limits=limits)
        await server.serve(listener, task_status=task_status)


async def serve_metrics(api: Api, listeners: list[trio.SocketListener]) -> None:
    collectors = HttpServer(api.metrics, limits=HttpLimits(connections=COLLECTORS))
    async with trio.open_nursery() as nursery:
        for listener in listeners:
            nursery.start_soon(collectors.serve, listener)


def log_settings(configured: LoadedConfig) -> None:
    """Log each setting that is not the default, with its source."""
    for name, source in configured.sources.items():
        if source != "default":
            log.info("setting", name=name, value=getattr(configured.config, name), source=source)


async def _until_stopped() -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async for number in signals:
            log.info("signal", name=signal.Signals(number).name)
            return


def _with_public_ca(config: DaemonConfig) -> DaemonConfig:
    """The settings with Let's Encrypt as the default CA, unless they name one."""
    try:
        directory = parse_directory(config.default_acme_directory or LETS_ENCRYPT)
    except ValueError as error:
        raise InvalidInput(f"default_acme_directory: {error}") from None
    return replace(config, default_acme_directory=directory)


def load_settings(flags: Mapping[str, str | None], file: str) -> tuple[LoadedConfig, DaemonConfig]:
    """The settings as they were given, and as the daemon uses them. Raises InvalidInput."""
    configured = load(flags, os.environ, Path(file))
    return configured, _with_public_ca(configured.config)


def serve(configured: LoadedConfig, settings: DaemonConfig) -> None:
    """Set up this process, and run the daemon in it."""
    log_format.configure(form=settings.log_format, level=settings.log_level)
    log_settings(configured)
    sys.meta_path.insert(0, UpgradeGuard(Path(settings.state_dir, SOURCES)))
    garbage.configure()
    protection.complete()
    # Only systemd sets this directory, and only systemd restarts the daemon.
    directory = os.environ.get("RUNTIME_DIRECTORY")
    starts = StartCounter(Path(directory)) if directory else None
    if starts is not None:
        delay_start(starts)
    try:
        trio.run(run, settings)
        if starts is not None:
            starts.reset()
    except BaseExceptionGroup as group:
        failure = first_error(group) or exhausted_resource(group)
        if failure is None:
            raise
        _report_fatal(failure)
    except SwarmletError as failure:
        _report_fatal(failure)


def exhausted_resource(group: BaseExceptionGroup[BaseException]) -> SwarmletError | None:
    """An error that names the exhausted resource (threads, memory, files) in a crash, if any."""
    exhausted = ""
    if (error := first_of(group, RuntimeError)) and "new thread" in str(error):
        exhausted = "threads"
    elif first_of(group, MemoryError):
        exhausted = "memory"
    elif (os_error := first_of(group, OSError)) and os_error.errno in {errno.EMFILE, errno.ENFILE}:
        exhausted = "open files"
    if not exhausted:
        return None
    return Unavailable(
        f"this machine has no more {exhausted} for the daemon",
        advice="top and ps -eLf show which programs use them; a service starts again by itself",
    )


def _report_fatal(failure: SwarmletError) -> None:
    log.error("fatal", reason=failure.message, advice=failure.advice, code=failure.code)
    sys.exit(failure.exit_status)
