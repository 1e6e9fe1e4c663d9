"""Who talks to nftables: what is left of a failure, and of a question."""

import errno
import os
import struct

import pytest
from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel import nft
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.nft import LibNft, NetlinkNft
from swarmlet.net.plan.netlink import HEADER

SCRIPT = "flush chain ip swarmlet v_s_n\n"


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
    body = struct.pack("=i", -errno.ENOENT)
    return HEADER.pack(HEADER.size + len(body), 2, 0, 0, 0) + body


async def test_a_refusal_that_was_not_read_is_not_that_of_the_next_script(monkeypatch):
    """The kernel did what that says."""
    sockets = [Kernel(), Kernel()]
    sockets[1].refusals.clear()
    monkeypatch.setattr(nft, "_nftables", lambda: sockets.pop(0))
    commands = CommandRunner()
    direct = NetlinkNft(commands, nft.NftProgram(commands))
    with pytest.raises(ForwardingFailed, match="buffer space"):
        await direct.run(SCRIPT)
    await direct.run(SCRIPT)


async def test_whoever_asked_once_leaves_no_socket(monkeypatch):
    """A doctor's look at a machine asks by a connection of its own, in a daemon that runs on."""
    try:
        LibNft(CommandRunner())
    except OSError:
        pytest.skip("there is no libnftables")

    async def ask() -> int:
        try:
            await LibNft(CommandRunner()).list_json("ruleset")
        except ForwardingFailed:
            assert os.geteuid() != 0
        return len(os.listdir("/proc/self/fd"))  # noqa: PTH208 - how many

    before = await ask()
    assert [await ask() for _ in range(3)] == [before] * 3
