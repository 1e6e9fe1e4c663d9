"""The TCP segments that probe the idle clients of a lost node."""

import errno
import socket

from swarmlet.net.kernel import stale_flows
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import ConnectionTuple
from swarmlet.net.plan.icmp import checksum

CONNECTION = ConnectionTuple(
    socket.inet_aton("192.0.2.9"), 40_000, socket.inet_aton("192.0.2.1"), 8080
)


def test_a_probe_segment_has_the_servers_address_and_a_valid_checksum():
    packet = stale_flows.probe_segment(CONNECTION)
    assert (packet[12:16], packet[16:20]) == (CONNECTION.server, CONNECTION.client)
    assert packet[20:24] == bytes.fromhex("1f90 9c40")
    pseudo = packet[12:20] + bytes([0, socket.IPPROTO_TCP, 0, len(packet) - 20])
    assert checksum(pseudo + packet[20:]) == 0


async def test_probing_clients_does_not_raise_when_descriptors_run_out(monkeypatch):
    def none_left(*_: object) -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket, "socket", none_left)
    await stale_flows.probe_clients(CommandRunner(), [CONNECTION])
