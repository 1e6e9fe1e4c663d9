"""nftables: text in, one transaction a call.

The usual changes are put to the kernel as they are (:mod:`swarmlet.net.plan.nft_messages`). All
others are by libnftables, in a worker thread, which is ten times faster than a process; by ``nft -f
-`` where the library is missing.
"""

import contextlib
import ctypes
import functools
import os
import socket
import sys
import weakref
from typing import Final, Protocol

import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.plan.netlink import parse_messages
from swarmlet.net.plan.nft_messages import LONG, encode_transaction
from swarmlet.runtime.pacing import compute

# linux/netlink.h, asm-generic/socket.h
_NETFILTER: Final = 12
_SO_SNDBUFFORCE: Final = 32
_ERROR: Final = 2
_DATAGRAM: Final = 65_536

LIBRARY: Final = "libnftables.so.1"

#: nft_ctx_output_set_flags(3).
_OUTPUT_JSON: Final = 1 << 4

_MISSING: Final = "No such file or directory"


class Nft(Protocol):
    """What talks to nftables."""

    async def run(self, script: str) -> None:
        """Do all of ``script``, or nothing of it and raise :class:`ForwardingFailed`."""
        ...

    async def list_json(self, subject: str) -> bytes | None:
        """List ``subject`` ("table ip swarmlet") as JSON; None if there is none."""
        ...


def open_nft(commands: CommandRunner) -> Nft:
    """Whichever is here."""
    try:
        return NetlinkNft(commands, LibNft(commands))
    except OSError:
        return NetlinkNft(commands, NftProgram(commands))


class NetlinkNft:
    """Says itself what is usual, and leaves the rest to ``other``."""

    def __init__(self, commands: CommandRunner, other: Nft) -> None:
        self._commands = commands
        self._other = other
        self._socket: socket.socket | None = None

    async def run(self, script: str) -> None:
        """Do all of ``script``, or nothing of it."""
        batch = await compute(lambda: encode_transaction(script), is_long=len(script) > LONG)
        if batch is None:
            await self._other.run(script)
        else:
            await trio.to_thread.run_sync(self._run, batch, limiter=self._commands.limiter)

    async def list_json(self, subject: str) -> bytes | None:
        """List something as JSON; None if there is none."""
        return await self._other.list_json(subject)

    def _run(self, batch: bytes) -> None:
        self._commands.register_thread()
        try:
            if self._socket is None:
                # Made here: in the network namespace of the thread.
                self._socket = _nftables()
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 2 * len(batch))
            self._socket.send(batch)
            refusals = _refusals(self._socket)
        except OSError as exc:
            if self._socket is not None:
                # What it still holds would be taken for the answer to the next script.
                self._socket.close()
                self._socket = None
            raise ForwardingFailed("nft", str(exc)) from exc
        if refusals:
            raise ForwardingFailed("nft", "; ".join(refusals))


def _nftables() -> socket.socket:
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, _NETFILTER)


def _refusals(sock: socket.socket) -> list[str]:
    """Why the kernel did not do what it was just told: it has answered when sending returns."""
    errors: dict[str, None] = {}
    with contextlib.suppress(BlockingIOError):
        while True:
            for message in parse_messages(sock.recv(_DATAGRAM)):
                if message.kind == _ERROR:
                    code = -int.from_bytes(message.body[:4], sys.byteorder, signed=True)
                    errors[os.strerror(code)] = None
    return list(errors)


class LibNft:
    """libnftables. Raises OSError where there is none."""

    def __init__(self, commands: CommandRunner) -> None:
        self._commands = commands
        self._lib = _library()
        self._context: ctypes.c_void_p | None = None

    async def run(self, script: str) -> None:
        """Do all of ``script``, or nothing of it."""
        await trio.to_thread.run_sync(self._run, script, limiter=self._commands.limiter)

    async def list_json(self, subject: str) -> bytes | None:
        """List something as JSON; None if there is none."""
        command = f"list {subject}"
        run = functools.partial(self._run, command, flags=_OUTPUT_JSON)
        try:
            return await trio.to_thread.run_sync(run, limiter=self._commands.limiter)
        except ForwardingFailed as exc:
            if _MISSING in exc.message:
                return None
            raise

    def _run(self, script: str, flags: int = 0) -> bytes:
        self._commands.register_thread()
        lib = self._lib
        if self._context is None:
            # Made here: it opens a socket, in the network namespace of the thread.
            self._context = ctypes.c_void_p(lib.nft_ctx_new(0))
            # It has a socket, and a doctor's look at a machine makes one of these each time.
            weakref.finalize(self, lib.nft_ctx_free, self._context).atexit = False
            lib.nft_ctx_buffer_output(self._context)
            lib.nft_ctx_buffer_error(self._context)
        context = self._context
        lib.nft_ctx_output_set_flags(context, flags)
        status = lib.nft_run_cmd_from_buffer(context, script.encode())
        # Reading also empties them.
        output: bytes = lib.nft_ctx_get_output_buffer(context) or b""
        error: bytes = lib.nft_ctx_get_error_buffer(context) or b""
        if status:
            raise ForwardingFailed("nft", error.decode(errors="replace"))
        return output


@functools.cache
def _library() -> ctypes.CDLL:
    lib = ctypes.CDLL(LIBRARY)
    lib.nft_ctx_new.restype = ctypes.c_void_p
    lib.nft_ctx_get_output_buffer.restype = ctypes.c_char_p
    lib.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    return lib


class NftProgram:
    """The program ``nft``."""

    def __init__(self, commands: CommandRunner) -> None:
        self._commands = commands

    async def run(self, script: str) -> None:
        """Do all of ``script``, or nothing of it."""
        await self._commands.check_output("nft", "-f", "-", stdin=script)

    async def list_json(self, subject: str) -> bytes | None:
        """List something as JSON; None if there is none."""
        output = await self._commands.run("nft", "-j", "list", *subject.split())
        if output.status == 0:
            return output.stdout
        error = output.stderr.decode(errors="replace")
        if _MISSING in error:
            return None
        raise ForwardingFailed("nft", error)
