"""Starts a program by forking a process that has imported it: imports cost more than most tests.

The program is a module with ``main(*arguments)``, which returns its exit status.
"""

import atexit
import contextlib
import ctypes
import functools
import gc
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from swarmlet.runtime.system_calls import pidfd_open, pidfd_send_signal

ROOT = Path(__file__).parents[1]

_STARTING = threading.Lock()


class Forked:
    """A running program. ``streams`` are the files of its standard input, output and error.

    Programs of one ``family`` have the same parent, and so the same order in sets of strings.
    """

    def __init__(self, module, *arguments, streams, environ=os.environ, family=0):
        request = json.dumps([arguments, dict(environ), str(Path.cwd())]).encode()
        with _STARTING:
            parent = _parent(module, family)
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            socket.send_fds(parent, [request], [file.fileno() for file in (theirs, *streams)])
        pid, (self._pidfd,), _, _ = socket.recv_fds(self._channel, 16, 1)
        self.pid = int(pid)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Release what refers to the program, which may go on."""
        self._channel.close()
        os.close(self._pidfd)

    def wait(self, timeout):
        """Wait for the program's end, and return its exit status: -1 if it was killed or failed."""
        self._channel.settimeout(timeout)
        status = self._channel.recv(16)
        self._channel.recv(1)  # the socket closes when the process ends
        return int(status or -1)

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(self._pidfd, signal.SIGKILL)


def run(module, *arguments, stdin="", environ=os.environ, timeout):
    """Run a program to its end, like ``subprocess.run`` with captured text."""
    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(3)]
        streams[0].write(stdin)
        streams[0].seek(0)
        program = stack.enter_context(Forked(module, *arguments, streams=streams, environ=environ))
        stack.callback(program.kill)
        status = program.wait(timeout)
        for stream in streams:
            stream.seek(0)
        return subprocess.CompletedProcess(arguments, status, *(s.read() for s in streams[1:]))


def join_namespace(path):
    with Path(path).open("rb") as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0, path


@functools.cache
def _parent(module, _family):
    """The connection to a process that has imported the module. It ends with this process."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-m", __name__, module]
        process = subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL, cwd=ROOT)
    atexit.register(process.wait)
    atexit.register(ours.close)
    return ours


def _fork_for_each_request():
    """Return in each child, with its request and its files. The parent exits."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, files, _, _ = socket.recv_fds(requests, 1 << 18, 4)
            if not request:
                os._exit(0)
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return json.loads(request), files
            for file in files:
                os.close(file)


def _serve(module):
    gc.disable()
    program = importlib.import_module(module)
    gc.freeze()
    gc.enable()
    (arguments, environ, folder), (channel_file, *streams) = _fork_for_each_request()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115 - the old one knows of a socket
    os.environ.clear()
    os.environ.update(environ)
    os.chdir(folder)
    channel, pidfd = socket.socket(fileno=channel_file), pidfd_open(os.getpid())
    channel.set_inheritable(False)
    socket.send_fds(channel, [b"%d" % os.getpid()], [pidfd])
    os.close(pidfd)
    try:
        status = program.main(*arguments)
    except SystemExit as end:
        status = end.code
    atexit._run_exitfuncs()  # a normal exit would also free every object, at the cost of a command
    sys.stdout.flush()
    with contextlib.suppress(OSError):  # nobody waits for it
        channel.send(b"%d" % (status or 0))
    os._exit(status or 0)


if __name__ == "__main__":
    _serve(sys.argv[1])
