"""Changes and lists nftables. Each call is one transaction.

Typed commands are sent by netlink (:mod:`swarmlet.net.plan.nft_messages`). Text goes to
libnftables, which is ten times faster than a process, or to ``nft`` if the library is missing or
could crash this process.
"""

import contextlib
import ctypes
import functools
import os
import re
import shutil
import socket
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel.commands import CommandOutput, CommandRunner
from swarmlet.net.kernel.conntrack import conntrack_socket, dump
from swarmlet.net.kernel.rtnetlink import send_batch
from swarmlet.net.plan.netlink import NETFILTER, encode_string
from swarmlet.net.plan.nft_messages import encode_transaction, is_long
from swarmlet.net.plan.ruleset import NftCommand, to_script
from swarmlet.runtime.pacing import compute

LIBRARY: Final = "libnftables.so.1"

#: nft_ctx_output_set_flags(3).
_OUTPUT_JSON: Final = 1 << 4

#: A request for tables (linux/netfilter/nf_tables.h). Each answer begins with a table's name.
_GET_TABLE: Final = 10 << 8 | 1

_MISSING: Final = b"No such file or directory"

_SYNTAX_ERROR: Final = b"!"

#: Before version 1.1.7, the library aborts the process if its socket's number is 1,024 or more.
#: The margin is for the files that other threads open meanwhile.
_MANY_FILES: Final = 512


class _Library(NamedTuple):
    """libnftables in this process, and the file from which it was loaded."""

    functions: ctypes.CDLL
    path: Path
    file_id: int | None


class Nft:
    """A client for nftables. Its methods raise ForwardingFailed, and then have changed nothing."""

    def __init__(self, runner: CommandRunner) -> None:
        self._runner = runner
        self._in_thread = functools.partial(trio.to_thread.run_sync, limiter=runner.limiter)
        self._library: _Library | None = None
        with contextlib.suppress(OSError):
            self._library = _load_library()
        # Both are opened by the worker thread, in its network namespace.
        self._context: ctypes.c_void_p | None = None
        self._socket: socket.socket | None = None

    async def apply(self, commands: Sequence[NftCommand]) -> None:
        """Execute commands: by netlink if all can be encoded, otherwise as a script."""
        payload = await compute(
            lambda: encode_transaction(commands) or to_script(commands), is_long=is_long(commands)
        )
        await (
            self.run(payload) if isinstance(payload, str) else self._in_thread(self._send, payload)
        )

    async def run(self, script: str) -> None:
        output = await self._in_thread(self._call_library, script, 0)
        _checked(output or await self._runner.run("nft", "-f", "-", stdin=script))

    async def list_json(self, subject: str) -> bytes | None:
        """List ``subject``, such as "table ip swarmlet", as JSON; None if it does not exist."""
        output = await self._in_thread(self._call_library, f"list {subject}", _OUTPUT_JSON)
        output = output or await self._runner.run("nft", "-j", "list", *subject.split())
        return None if output.status and _MISSING in output.stderr else _checked(output)

    def _send(self, batch: bytes) -> None:
        self._runner.register_thread()
        try:
            self._socket = self._socket or _open_socket()
            errors = dict.fromkeys(code for _, code in send_batch(self._socket, batch))
        except OSError as exc:
            if self._socket is not None:
                # Its unread errors would be taken for those of the next transaction.
                self._socket.close()
                self._socket = None
            raise ForwardingFailed("nft", str(exc)) from exc
        if errors:
            raise ForwardingFailed("nft", "; ".join(map(os.strerror, errors)))

    def _could_crash(self, library: _Library) -> bool:
        # After an upgrade of nftables, other programs write sets on which the old library crashes.
        if _file_id(library.path) != library.file_id:
            return True
        return self._context is None and len(os.listdir("/proc/self/fd")) > _MANY_FILES  # noqa: PTH208

    def _call_library(self, script: str, flags: int) -> CommandOutput | None:
        """Run a script in this process; None if the program ``nft`` must run it."""
        if self._library is None or (self._could_crash(self._library) and shutil.which("nft")):
            return None
        lib = self._library.functions
        self._runner.register_thread()
        if self._context is None:
            self._context = ctypes.c_void_p(lib.nft_ctx_new(0))
            # A context has a socket, and each run of ``doctor`` creates a context.
            weakref.finalize(self, lib.nft_ctx_free, self._context).atexit = False
            lib.nft_ctx_buffer_output(self._context)
            lib.nft_ctx_buffer_error(self._context)
        lib.nft_ctx_output_set_flags(self._context, flags)
        status = lib.nft_run_cmd_from_buffer(self._context, script.encode())
        # Reading also empties the buffers.
        output: bytes = lib.nft_ctx_get_output_buffer(self._context) or b""
        errors: bytes = lib.nft_ctx_get_error_buffer(self._context) or b""
        # The library caches half a megabyte for each table of the host until a command fails.
        # Freeing the context would drop that too, but closing its socket blocks for 15 ms.
        lib.nft_ctx_output_set_flags(self._context, 0)
        lib.nft_run_cmd_from_buffer(self._context, _SYNTAX_ERROR)
        lib.nft_ctx_get_error_buffer(self._context)
        return CommandOutput(status, output, errors)


async def has_table(commands: CommandRunner, name: str) -> bool:
    """Whether the family ``ip`` has this table; False if nftables cannot be read."""

    def find() -> bool:
        with contextlib.suppress(ForwardingFailed), conntrack_socket() as sock:
            return any(t.startswith(encode_string(1, name)) for t in dump(sock, _GET_TABLE))
        return False

    return await trio.to_thread.run_sync(find, limiter=commands.limiter)


def _checked(output: CommandOutput) -> bytes:
    if output.status:
        raise ForwardingFailed("nft", output.stderr.decode(errors="replace"))
    return output.stdout


def _open_socket() -> socket.socket:
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETFILTER)


@functools.cache
def _load_library() -> _Library:
    lib = ctypes.CDLL(LIBRARY)
    lib.nft_ctx_new.restype = ctypes.c_void_p
    lib.nft_ctx_get_output_buffer.restype = ctypes.c_char_p
    lib.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    mapped = re.search(rb"/\S*/libnftables\.so\S*", Path("/proc/self/maps").read_bytes())
    path = Path(os.fsdecode(mapped[0]) if mapped else LIBRARY)
    return _Library(lib, path, _file_id(path))


def _file_id(path: Path) -> int | None:
    """A file's inode number, which changes when a package replaces it; None if it is missing."""
    with contextlib.suppress(OSError):
        return path.stat().st_ino
    return None
