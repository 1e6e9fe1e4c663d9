"""Making clients of a lost node speak: what is sent, and that a failure of it harms nobody."""

import errno
import socket

from swarmlet.net.kernel import stale_flows
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.stale_flows import ConnectionTuple
from swarmlet.net.plan.icmp import checksum

ENDS = ConnectionTuple(socket.inet_aton("192.0.2.9"), 40_000, socket.inet_aton("192.0.2.1"), 8080)


def test_a_segment_comes_from_the_server_and_its_sum_is_right():
    """A client drops one whose sum is wrong, and says nothing."""
    packet = stale_flows.probe_segment(ENDS)
    assert (packet[12:16], packet[16:20]) == (ENDS.server, ENDS.client)
    assert packet[20:24] == bytes.fromhex("1f90 9c40")
    pseudo = packet[12:20] + bytes([0, socket.IPPROTO_TCP, 0, len(packet) - 20])
    assert checksum(pseudo + packet[20:]) == 0


async def test_a_host_without_descriptors_forwards_on(monkeypatch):
    def none_left(*_: object) -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket, "socket", none_left)
    await stale_flows.probe_clients(CommandRunner(), [ENDS])
