"""Replaces a command's sockets and threads. The rest is real code."""

import errno
import socket
import traceback

from swarmlet.cli import app, diagnostics, logs, main
from swarmlet.cli.common import completion
from swarmlet.cli.compose import foreground
from swarmlet.cli.machines import machine
from swarmlet.cli.service import image_lookups
from swarmlet.cli.stacks import build
from swarmlet.client import connections

from tests.sim.cluster.laptop import threads
from tests.sim.cluster.laptop.command import COMMAND
from tests.sim.cluster.laptop.connection import Connection, os_error


def _no_network(*_, **__):
    raise os_error(errno.ENETUNREACH)


def _fail_the_run(error: Exception, *_, **__) -> int:
    """A bug in a command would pass for one of the errors that faults cause."""
    command = COMMAND.get()
    reason = "".join(traceback.format_exception(error))
    command.machine.world.checks.fail(8, f"{command} has crashed:\n{reason}")
    return 1


REPLACEMENTS = [
    (connections, "_UnixConnection", Connection),
    (socket, "create_connection", _no_network),
    (main, "_crash", _fail_the_run),
    *((module, "threading", threads) for module in (app, completion, foreground, logs)),
    (logs, "queue", threads),
    (diagnostics, "Thread", threads.Thread),
    (diagnostics, "SimpleQueue", threads.Queue),
    (machine, "ThreadPoolExecutor", threads.ThreadPoolExecutor),
    (build, "ThreadPoolExecutor", threads.ThreadPoolExecutor),
    (image_lookups, "ThreadPoolExecutor", threads.ThreadPoolExecutor),
]
