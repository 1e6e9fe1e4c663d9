"""Who talks to nftables: what is left of a failure, and of a question."""

import ctypes.util
import errno
import os
import struct
from unittest.mock import AsyncMock

import pytest
from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel import nft
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.nft import Nft
from swarmlet.net.plan.netlink import HEADER
from swarmlet.net.plan.ruleset import IP_TABLE, AddRule, ChainCommand, Dnat

COMMANDS = [ChainCommand("flush", IP_TABLE, "v_s_n")]


class Kernel:
    """A socket to one that has more to refuse than the socket can hold."""

    def __init__(self) -> None:
        full = OSError(errno.ENOBUFS, "No buffer space available")
        self.refusals: list[OSError | bytes] = [full, refusal()]

    def setsockopt(self, *_: int) -> None:
        pass

    def send(self, said: bytes) -> int:
        return len(said)

    def recv(self, _: int) -> bytes:
        if not self.refusals:
            raise BlockingIOError
        found = self.refusals.pop(0)
        if isinstance(found, OSError):
            raise found
        return found

    def close(self) -> None:
        pass


def refusal() -> bytes:
    body = struct.pack("=i", -errno.ENOENT) + bytes(HEADER.size)
    return HEADER.pack(HEADER.size + len(body), 2, 0, 0, 0) + body


async def test_an_unread_error_does_not_fail_the_next_transaction(monkeypatch):
    sockets = [Kernel(), Kernel()]
    sockets[1].refusals.clear()
    monkeypatch.setattr(nft, "_open_socket", lambda: sockets.pop(0))
    client = Nft(CommandRunner())
    with pytest.raises(ForwardingFailed, match="buffer space"):
        await client.apply(COMMANDS)
    await client.apply(COMMANDS)


async def test_a_port_out_of_range_is_left_to_libnftables_to_refuse():
    client = Nft(CommandRunner())
    client.run = AsyncMock()
    await client.apply([AddRule(IP_TABLE, "p", Dnat("10.1.0.9", "tcp", 70_000))])
    assert "dnat to 10.1.0.9:70000" in client.run.call_args.args[0]


async def test_a_discarded_client_leaks_no_socket():
    """Each run of ``doctor`` in the daemon creates a client."""
    if not ctypes.util.find_library("nftables"):
        pytest.skip("there is no libnftables")

    async def ask() -> int:
        try:
            await Nft(CommandRunner()).list_json("ruleset")
        except ForwardingFailed:
            assert os.geteuid() != 0
        return len(os.listdir("/proc/self/fd"))  # noqa: PTH208 - how many

    before = await ask()
    assert [await ask() for _ in range(3)] == [before] * 3
