"""The relay's process, which goes on while the daemon restarts or is upgraded.

    python -m swarmlet.net.relay --table FILE --record FILE [--ready-fd N]

It takes over from a relay that runs, and ends when its table is removed. It has a loop of its own
instead of trio's, because it wakes for every packet and should cost little for each.
"""

import logging
import os
import select
import selectors
import signal
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

import msgspec

from swarmlet import __version__
from swarmlet.net.detached import files, process
from swarmlet.net.detached.files import short_socket_path
from swarmlet.net.plan.relay import RelayPort
from swarmlet.net.relay import control
from swarmlet.net.relay.server import RelayServer
from swarmlet.runtime import fallback
from swarmlet.runtime.system_calls import pidfd_open, pidfd_send_signal

#: Seconds between checks of the table: while work is pending, and while idle.
POLL_INTERVAL: Final = 1.0
IDLE_POLL_INTERVAL: Final = 5.0

#: Timeout in seconds for each message of a handover.
HANDOVER_TIMEOUT: Final = 5.0

log = logging.getLogger(__name__)


class RelayProcess:
    """The relay's main loop: it serves clients, reloads the table and answers control requests."""

    def __init__(self, table: Path) -> None:
        self._selector = selectors.DefaultSelector()
        self._server = RelayServer(self._selector)
        self._table = files.WatchedFile(table)
        self._socket_file = table.parent / control.SOCKET

    def start(self, record: Path) -> None:
        """Take over the sockets of any running relay, and open the remaining ones."""
        if predecessor := files.read_record(record):
            self._take_over(predecessor.pid)
        self._read_table()
        sock = control.new_socket()
        with short_socket_path(fallback.socket_path(self._socket_file)) as address:
            sock.bind(address)
        sock.listen()
        self._selector.register(sock, selectors.EVENT_READ, self._accept_request)

    def _take_over(self, pid: int) -> None:
        try:
            with (
                control.new_socket() as sock,
                short_socket_path(fallback.locate(self._socket_file)) as address,
            ):
                sock.settimeout(HANDOVER_TIMEOUT)
                sock.connect(address)
                sock.send(control.HAND_OVER)
                self._server.take_over(sock)
        except (OSError, msgspec.DecodeError) as exc:
            log.warning("handover-failed pid=%d reason=%s consequence=%s", pid, exc, "it is killed")
            with suppress(ProcessLookupError):
                _kill(pid)

    def run(self) -> None:
        """Serve until the table is gone, or a successor has taken over and no client is left."""
        server, checked_at = self._server, time.monotonic()
        while not server.is_finished:
            pause = POLL_INTERVAL if server.has_pending_work else IDLE_POLL_INTERVAL
            for key, events in self._selector.select(checked_at + pause - time.monotonic()):
                sock = cast("socket.socket", key.fileobj)
                if sock.fileno() >= 0:  # an earlier event may have closed it
                    key.data(sock, events)
            if time.monotonic() >= checked_at + pause:
                if not self._table.exists():
                    return
                self._read_table()
                server.tidy()
                checked_at = time.monotonic()

    def _read_table(self) -> None:
        if not self._table.changed():
            return
        try:
            ports = msgspec.json.decode(self._table.read(), type=list[RelayPort])
        except (OSError, msgspec.DecodeError) as exc:
            log.warning("table-not-read file=%s reason=%s", self._table.path, exc)
        else:
            self._server.set_ports(ports)

    def _accept_request(self, listener: socket.socket, _events: int) -> None:
        with suppress(OSError):
            self._selector.register(listener.accept()[0], selectors.EVENT_READ, self._answer)

    def _answer(self, sock: socket.socket, _events: int) -> None:
        self._selector.unregister(sock)
        with sock, suppress(OSError):  # the requester has disconnected
            sock.settimeout(HANDOVER_TIMEOUT)
            request = sock.recv(control.MESSAGE_SIZE)
            if request == control.HAND_OVER:
                self._server.hand_over(sock)
                log.info("relay-replaced")
            elif request == control.REFRESH:
                self._read_table()
                self._server.tidy()
                sock.send(msgspec.json.encode(self._server.problems()))


def _kill(pid: int) -> None:
    """Kill a process and wait for its exit, so that its ports are free."""
    descriptor = pidfd_open(pid)
    try:
        pidfd_send_signal(descriptor, signal.SIGKILL)
        select.select([descriptor], [], [], HANDOVER_TIMEOUT)
    finally:
        os.close(descriptor)


def main() -> None:
    """Run the relay until its table is removed or it is replaced."""
    options = process.argument_parser("relay").parse_args()
    process.set_up("relay")
    os.umask(0o077)  # for the control socket
    relay = RelayProcess(options.table)
    relay.start(options.record)
    # The record is never deleted: a successor may be writing its own at that moment.
    process.PidFile(options.record, options.version)
    process.notify_ready(options.ready_fd)
    log.info("relay-ready version=%s", __version__)
    relay.run()
    log.info("relay-ends")


if __name__ == "__main__":
    main()
