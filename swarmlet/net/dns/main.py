"""The resolver's process, which serves the cluster's DNS names to the tasks of this node.

It keeps answering while the daemon restarts or is upgraded, and imports only what it needs. The
agent supervises it (:mod:`swarmlet.net.dns.supervisor`), and updates it by replacing a file.

    python -m swarmlet.net.resolver --table FILE [--record FILE] [--ready-fd N]...

It exits on SIGTERM, or when its record names a successor, which is then already listening.
"""

import argparse
import fcntl
import logging
import os
import signal
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from swarmlet import __version__
from swarmlet.net.detached import process
from swarmlet.net.detached.files import WatchedFile, read_record
from swarmlet.net.dns import files
from swarmlet.net.dns.files import BadNameTable, NameTable
from swarmlet.net.dns.server import DnsServer
from swarmlet.net.dns.upstreams import RESOLV_CONF, Upstreams
from swarmlet.runtime.clock import system_rng

#: Seconds between checks of the files, if the kernel announces no changes.
POLL_INTERVAL: Final = 0.2

#: Seconds between checks while the kernel announces changes, in case the directory is replaced.
IDLE_POLL_INTERVAL: Final = 5.0

#: Seconds in which queries are answered before the next table is read.
MIN_RELOAD_INTERVAL: Final = 0.1

#: Timeout in seconds for the first table, which is written before this process starts.
TABLE_TIMEOUT: Final = 10.0

log = logging.getLogger(__name__)


def parse_args(argv: Sequence[str] | None = None) -> argparse.Namespace:
    parser = process.argument_parser("resolver")
    parser.add_argument("--resolv-conf", type=Path, default=RESOLV_CONF, help="of the host")
    parser.add_argument("--upstream-port", type=int, default=files.PORT, help="of other resolvers")
    return parser.parse_args(argv)


def main() -> int:
    """Run the resolver until it is stopped or replaced; return the exit status."""
    options = parse_args()
    process.set_up("resolver")
    return trio.run(_run, options)


async def _run(options: argparse.Namespace) -> int:
    rng = system_rng()
    upstreams = Upstreams(rng, port=options.upstream_port, resolv_conf=options.resolv_conf)
    server = DnsServer(upstreams, rng)
    watcher = NameTableWatcher(options.table)
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        with trio.move_on_after(TABLE_TIMEOUT) as waiting:
            server.set_table(await watcher.wait_table())
        if waiting.cancelled_caught:
            log.error("name-table-missing file=%s formerly=no-table", options.table)
            return 1
        async with trio.open_nursery() as nursery:
            await nursery.start(server.run)
            own_record = _take_over(options.record, options.version) if options.record else None
            process.notify_ready(options.ready_fd)
            log.info("resolver-ready version=%s", __version__)
            async with trio.open_nursery() as until_stopped:
                until_stopped.start_soon(_wait_signal, signals, until_stopped.cancel_scope)
                await _follow(watcher, server, own_record)
                until_stopped.cancel_scope.cancel()
            await server.drain()
            nursery.cancel_scope.cancel()
        if own_record is not None:
            own_record.release()
    log.info("resolver-ends")
    return 0


def _take_over(record: Path, version: str) -> process.PidFile:
    """Write the pid file, and stop the old resolver: old versions miss a pid file in memory."""
    predecessor = read_record(record)
    own_record = process.PidFile(record, version)
    if predecessor is not None:
        with suppress(ProcessLookupError):
            os.kill(predecessor.pid, signal.SIGTERM)
    return own_record


class NameTableWatcher:
    """Reads the name table whenever its file changes, and logs a damaged table once."""

    def __init__(self, path: Path) -> None:
        self._file = WatchedFile(path)
        self.directory = path.parent

    def poll(self) -> NameTable | None:
        """The table, if its file has changed and is valid."""
        if not self._file.changed():
            return None
        try:
            return files.decode_table(self._file.read())
        except (OSError, BadNameTable) as exc:
            log.warning(
                "table-not-read file=%s reason=%s consequence=%s",
                self._file.path,
                exc,
                "the resolver keeps the last good table",
            )
            return None

    async def wait_table(self) -> NameTable:
        while True:
            table = self.poll()
            if table is not None:
                return table
            await trio.sleep(POLL_INTERVAL)


async def _follow(
    watcher: NameTableWatcher, server: DnsServer, own_record: process.PidFile | None
) -> None:
    """Load each new table, until another process replaces this one."""
    with _directory_changes(watcher.directory) as changes:
        while own_record is None or own_record.is_owned():
            table = watcher.poll()
            if table is not None:
                server.set_table(table)
            if changes is None:
                await trio.sleep(POLL_INTERVAL)
            else:
                await trio.sleep(MIN_RELOAD_INTERVAL)
                with trio.move_on_after(IDLE_POLL_INTERVAL):
                    await anext(changes)
    log.info("resolver-replaced formerly=succeeded-by-another")


@contextmanager
def _directory_changes(directory: Path) -> Iterator[AsyncIterator[int] | None]:
    """Yield a signal for each file replaced or removed in a directory; None without F_NOTIFY."""
    signal.signal(signal.SIGIO, signal.SIG_IGN)  # trio raises unread signals again
    with trio.open_signal_receiver(signal.SIGIO) as signals, ExitStack() as stack:
        try:
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            events = fcntl.DN_DELETE | fcntl.DN_MULTISHOT  # a rename deletes the old name
            fcntl.fcntl(descriptor, fcntl.F_NOTIFY, events)
        except OSError:
            yield None
        else:
            yield signals


async def _wait_signal(signals: AsyncIterator[int], scope: trio.CancelScope) -> None:
    async for number in signals:
        log.info("signal number=%d", number)
        scope.cancel()
