"""``swarmlet daemon``: the composition root, the only module that builds the whole object graph.

It connects settings → :class:`~swarmlet.node.node.LocalNode` (this machine in its cluster)
→ API server. One trio event loop; SIGTERM says goodbye and leaves every container running.
"""

import errno
import os
import resource
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import click
import structlog
import trio

from swarmlet import __version__
from swarmlet.agent import api_socket
from swarmlet.api.http.http1 import HttpLimits, HttpServer
from swarmlet.api.http.transports import listening
from swarmlet.api.server import Api
from swarmlet.api.tcp_server import RemoteApi
from swarmlet.config import DEFAULT_FILE, LOG_FORMATS, LOG_LEVELS, DaemonConfig, LoadedConfig, load
from swarmlet.engine.client import Engine
from swarmlet.errors import SwarmletError, Unavailable, first_error, first_of
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.node import addresses, transport
from swarmlet.node.node import LocalNode
from swarmlet.obs import log as logs
from swarmlet.runtime import clock, garbage
from swarmlet.runtime.backoff import Backoff

log = structlog.get_logger()

#: Seconds for goodbyes and a hand-over at the end; systemd's own limit is far above.
STOP_TIMEOUT: Final = 3.0

#: Seconds of these for systemctl, which hangs when systemd's bus goes first. It runs in a thread,
#: and STOP_TIMEOUT does not end a thread.
SYSTEMCTL_TIMEOUT: Final = 1.0

#: File descriptors that the daemon wants (the unit's LimitNOFILE). The usual soft limit of 1024 is
#: for programs that use select(2).
DESCRIPTORS: Final = 65_536

#: Connections of those who collect metrics: a Prometheus has one, and there may be a few.
COLLECTORS: Final = 16

#: A daemon that ran for so many seconds has started; one that ended before may not be able to.
STARTED_AFTER: Final = 60.0

#: Seconds that a daemon waits at most before it tries again what ended it: so long is a node away
#: at most after its disk has room again.
LONGEST_PAUSE: Final = 20.0

#: Seconds that systemd gives a start (the unit's TimeoutStartSec). A pause does not count.
START_TIMEOUT: Final = 60.0


def notify(message: str) -> None:
    """Tell systemd (sd_notify(3)); nothing happens when nobody listens."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address[1:]
    with (
        suppress(OSError),  # a listener that is gone is systemd's affair, and no reason to stop
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as out,
    ):
        out.sendto(message.encode(), address)


def watchdog_period() -> float | None:
    """Seconds between two signs of life that systemd wants; None when it wants none."""
    micros = os.environ.get("WATCHDOG_USEC")
    return int(micros) / 2e6 if micros else None


async def _watchdog() -> None:
    """Say that the event loop turns: a daemon that hangs is restarted."""
    period = watchdog_period()
    while period is not None:
        notify("WATCHDOG=1")
        await trio.sleep(period)


def raise_descriptors() -> int:
    """Take as many file descriptors as the hard limit and :data:`DESCRIPTORS` allow."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(DESCRIPTORS, hard)
    if soft >= limit:
        return soft
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return limit


def host_is_stopping() -> bool:
    """Whether the machine goes down, or only this daemon; only this daemon when nobody says."""
    if not Path("/run/systemd/system").exists():
        return False
    with suppress(OSError, subprocess.TimeoutExpired):
        result = subprocess.run(
            ["/usr/bin/systemctl", "is-system-running"],
            capture_output=True,
            text=True,
            check=False,
            timeout=SYSTEMCTL_TIMEOUT,
        )
        return result.stdout.strip() == "stopping"
    return False


def start_delay(failed: int) -> float:
    """Seconds to wait after so many starts in a row that led to nothing.

    None at first: a node that is not heard for 3.3 s loses its tasks.
    """
    return 0.0 if failed < 3 else min(2.0 ** (failed - 3), LONGEST_PAUSE)


class StartCounter:
    """The starts in a row that led to nothing, in a file that systemd removes with a stop.

    systemd's own RestartSteps is no help: it never begins anew, so a daemon that crashed a few
    times in a year would be kept waiting.
    """

    def __init__(self, directory: Path) -> None:
        self._file = directory / "starts"

    def record(self, now: float) -> int:
        """Note a start (``now`` counts from the boot). Return how many before it failed."""
        failed = 0
        with suppress(OSError, ValueError):  # there is none, or it is of no use
            before, timestamp = self._file.read_text().split()
            failed = (
                int(before) + 1
                if now - float(timestamp) < STARTED_AFTER + start_delay(int(before))
                else 0
            )
        with suppress(OSError):  # a disk that is full shall not keep the daemon from saying so
            self._file.write_text(f"{failed} {now}")
        return failed

    def reset(self) -> None:
        """Somebody stops the daemon: its next start is not held back."""
        with suppress(OSError):
            self._file.unlink(missing_ok=True)


def delay_start(starts: StartCounter) -> None:
    """Wait before a start if those before it led to nothing, however they ended."""
    seconds = start_delay(starts.record(time.monotonic()))
    if not seconds:
        return
    log.warning(
        "start-delayed",
        seconds=seconds,
        advice="the log lines above say why swarmletd ended; systemctl restart swarmletd starts "
        "it now",
    )
    notify(f"EXTEND_TIMEOUT_USEC={round((seconds + START_TIMEOUT) * 1e6)}")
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
    """Run the daemon until SIGTERM or SIGINT. Raises SwarmletError for what it cannot survive."""
    log.info("starting", version=__version__, state_dir=config.state_dir)
    limits = HttpLimits.for_descriptor_limit(raise_descriptors())
    path = Path(config.socket)
    # It listens before the node runs, whose tasks may mount it. Clients wait until it is served.
    with listening(path) as listener:
        engine = Engine(Path(config.engine_socket), api=path)
        async with trio.open_nursery() as nursery:
            node = LocalNode(config, engine=engine, now=clock.wall_clock, rng=clock.system_rng())
            await nursery.start(node.run)
            api = Api(node, engine.http, FEATURE_ROUTES, limits=limits)
            await nursery.start(api.http.serve, listener)
            retry = Backoff(rng=clock.system_rng())
            nursery.start_soon(api_socket.remount_api_socket, engine, path, retry)
            if config.api_addr:
                remote = RemoteApi(
                    api, node, hosts=partial(addresses.api_hosts, config.api_names), limits=limits
                )
                await nursery.start(remote.serve, await listen_for_clients(config))
            if config.metrics_addr:
                collectors = HttpServer(api.metrics, limits=HttpLimits(connections=COLLECTORS))
                for metrics_listener in await listen_for_metrics(config):
                    await nursery.start(collectors.serve, metrics_listener)
            nursery.start_soon(_watchdog)
            nursery.start_soon(garbage.run)
            notify("READY=1")
            log.info("ready", socket=config.socket)
            await _until_stopped()
            notify("STOPPING=1")
            log.info("stopping")
            with trio.move_on_after(STOP_TIMEOUT):
                await node.stop(host_stops=await trio.to_thread.run_sync(host_is_stopping))
            nursery.cancel_scope.cancel()


async def listen_for_clients(config: DaemonConfig) -> list[trio.SocketListener]:
    """Bind where clients from elsewhere find the API. Raises InvalidInput."""
    addresses.api_hosts(config.api_names)  # now, not when the first client comes
    addr = config.api_addr.removeprefix("tcp://")
    host, number = addresses.split_host_port(addr, default=addresses.API_PORT)
    return await transport.bind(host, number, option="--api-addr")


async def listen_for_metrics(config: DaemonConfig) -> list[trio.SocketListener]:
    """Bind where metrics are read. Raises InvalidInput."""
    host, number = addresses.split_host_port(config.metrics_addr, default=addresses.METRICS_PORT)
    return await transport.bind(host, number, option="--metrics-addr")


def log_settings(configured: LoadedConfig) -> None:
    """Say which settings are not the default, and who set them: what one asks of a strange log."""
    for name, source in configured.sources.items():
        if source != "default":
            log.info("setting", name=name, value=getattr(configured.config, name), source=source)


async def _until_stopped() -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async for number in signals:
            log.info("signal", name=signal.Signals(number).name)
            return


@click.command()
@click.option("--state-dir", metavar="DIR", help="Folder for the state of the node.")
@click.option("--socket", metavar="PATH", help="Unix socket of the API.")
@click.option("--engine-socket", metavar="PATH", help="Unix socket of the local Docker or Podman.")
@click.option(
    "--advertise-addr", metavar="ADDR", help="Address at which other nodes reach this one."
)
@click.option("--listen-addr", metavar="ADDR:PORT", help="Address to listen on for other nodes.")
@click.option(
    "--managers", metavar="ADDR,…", help="Managers to ask if the known ones do not answer."
)
@click.option(
    "--api-addr", metavar="ADDR:PORT", help="Serve the API here to clients with certificates."
)
@click.option(
    "--api-names", metavar="NAME,…", help="Further names of this machine for these clients."
)
@click.option("--metrics-addr", metavar="ADDR:PORT", help="Serve metrics here, over plain HTTP.")
@click.option("--log-format", type=click.Choice(LOG_FORMATS), help="Format of the log.")
@click.option(
    "--log-level", type=click.Choice(LOG_LEVELS), help="Least important log lines to show."
)
@click.option(
    "--config", metavar="FILE", default=str(DEFAULT_FILE), show_default=True, help="Settings file."
)
def command(config: str, **flags: str | None) -> None:
    """Run swarmletd in the foreground, as the systemd unit does.

    Example: swarmlet daemon --state-dir /var/lib/swarmlet --log-format json
    """
    configured = load(flags, os.environ, Path(config))
    settings = configured.config
    logs.configure(form=settings.log_format, level=settings.log_level)
    log_settings(configured)
    garbage.configure()
    # systemd names the directory, and starts again what ended. Elsewhere nobody does.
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
    """What this machine had no more of, if the daemon ended for that: no defect, and no crash."""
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
    """Say why the daemon cannot go on; systemd's restart will show it again if it lasts."""
    log.error("fatal", reason=failure.message, advice=failure.advice, code=failure.code)
    sys.exit(failure.exit_status)
