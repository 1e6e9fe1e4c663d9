"""The nftables client: recovery after an error, and the release of its socket and its cache."""

import errno
import os
import shutil
import struct
import subprocess
import sys
from unittest.mock import AsyncMock

import pytest
from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel import nft
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.nft import Nft
from swarmlet.net.plan.netlink import HEADER
from swarmlet.net.plan.ruleset import IP_TABLE, AddRule, ChainCommand, Dnat

from tests.needs import needs

COMMANDS = [ChainCommand("flush", IP_TABLE, "v_s_n")]


class FakeSocket:
    """A fake netlink socket whose receive buffer overflows with errors."""

    def __init__(self) -> None:
        full = OSError(errno.ENOBUFS, "No buffer space available")
        self.errors: list[OSError | bytes] = [full, error_message()]

    def setsockopt(self, *_: int) -> None:
        pass

    def send(self, batch: bytes) -> int:
        return len(batch)

    def recv(self, _: int) -> bytes:
        if not self.errors:
            raise BlockingIOError
        result = self.errors.pop(0)
        if isinstance(result, OSError):
            raise result
        return result

    def close(self) -> None:
        pass


def error_message() -> bytes:
    body = struct.pack("=i", -errno.ENOENT) + bytes(HEADER.size)
    return HEADER.pack(HEADER.size + len(body), 2, 0, 0, 0) + body


async def test_an_unread_error_does_not_fail_the_next_transaction(monkeypatch):
    sockets = [FakeSocket(), FakeSocket()]
    sockets[1].errors.clear()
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


@needs("nft")
async def test_a_discarded_client_leaks_no_socket():
    """Each run of ``doctor`` in the daemon creates a client."""

    async def count_descriptors() -> int:
        try:
            await Nft(CommandRunner()).list_json("ruleset")
        except ForwardingFailed:
            assert os.geteuid() != 0
        return len(os.listdir("/proc/self/fd"))  # noqa: PTH208 - how many

    before = await count_descriptors()
    assert [await count_descriptors() for _ in range(3)] == [before] * 3


CACHE_SCRIPT = """
import ctypes, trio
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.nft import Nft
class Heap(ctypes.Structure):
    _fields_ = [("counts", ctypes.c_size_t * 10)]
mallinfo = ctypes.CDLL(None).mallinfo2
mallinfo.restype = Heap
def allocated():
    return mallinfo().counts[4] + mallinfo().counts[7]  # hblkhd and uordblks
async def main():
    client = Nft(CommandRunner())
    await client.list_json("ruleset")
    before = allocated()
    await client.run("".join(f"add table ip t{n};" for n in range(20)))
    assert b"t19" in await client.list_json("ruleset")
    print(allocated() - before)
trio.run(main)
"""


@needs("root", "nft")
def test_library_keeps_no_cache_of_the_tables():
    command = ["unshare", "--net", sys.executable, "-c", CACHE_SCRIPT]
    assert int(subprocess.run(command, capture_output=True, check=True).stdout) < 1 << 20


#: Prints the programs that a client starts for a change and a listing, after ``{prepare}``.
PROGRAMS_SCRIPT = """
import os, pathlib, resource, shutil, sys, trio
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.nft import Nft
async def main():
    client = Nft(CommandRunner())
    {prepare}
    sys.addaudithook(lambda event, args: event == "subprocess.Popen" and print(args[0]))
    await client.run("add table ip made")
    assert b"made" in await client.list_json("ruleset")
trio.run(main)
"""

MANY_FILES = (
    "resource.setrlimit(resource.RLIMIT_NOFILE, (2000, 2000)); [os.dup(1) for _ in range(1100)]"
)
UPGRADE = (
    "await client.list_json('ruleset'); "
    "pathlib.Path(shutil.copy(sys.argv[1], sys.argv[1] + '.new')).replace(sys.argv[1])"
)


@needs("root", "nft")
@pytest.mark.parametrize(
    ("prepare", "programs"),
    [("pass", []), (MANY_FILES, ["nft", "nft"]), (UPGRADE, ["nft", "nft"])],
    ids=["as usual", "with many open files", "after an upgrade of nftables"],
)
def test_the_nft_program_is_used_where_libnftables_could_crash(prepare, programs, tmp_path):
    library = shutil.copy(nft._load_library().path, tmp_path / nft.LIBRARY)
    script = PROGRAMS_SCRIPT.format(prepare=prepare)
    command = ["unshare", "--net", sys.executable, "-c", script, library]
    environ = os.environ | {"LD_LIBRARY_PATH": str(tmp_path)}
    output = subprocess.run(command, capture_output=True, check=True, env=environ, text=True)
    assert output.stdout.split() == programs
