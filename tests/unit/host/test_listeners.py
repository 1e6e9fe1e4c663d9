"""Listing the ports on which this host's programs listen."""

import socket
import sys
from pathlib import Path

import pytest
from swarmlet.host.listeners import list_listeners
from swarmlet.model.listeners import Listener, parse_sockets

TCP = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 811 1 0
   1: 0100007F:0CEA 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 812 1 0
   2: 0100007F:0CEA 0100007F:9999 01 00000000:00000000 00:00000000 00000000     0        0 813 1 0
"""
TCP6 = """\
  sl  local_address                         remote_address                        st
   0: 00000000000000000000000000000000:0050 ::0 0A 0:0 0:0 0 0 0 821
   1: 00000000000000000000000001000000:0051 ::0 0A 0:0 0:0 0 0 0 822
   2: 0000000000000000FFFF0000020200C0:0052 ::0 0A 0:0 0:0 0 0 0 823
"""


@pytest.mark.skipif(sys.byteorder != "little", reason="the recording is of such a machine")
def test_listening_sockets_are_parsed_from_proc_net():
    """An IPv4-mapped address counts as IPv4."""
    assert list(parse_sockets(TCP, "tcp")) == [
        ("tcp", "", 22, "811", False),
        ("tcp", "127.0.0.1", 3306, "812", False),
    ]
    assert list(parse_sockets(TCP6, "tcp")) == [
        ("tcp", "", 80, "821", True),
        ("tcp", "::1", 81, "822", True),
        ("tcp", "192.0.2.2", 82, "823", False),
    ]


def test_a_program_is_found_by_its_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        (listener,) = (entry for entry in list_listeners() if entry.port == port)
    name = Path("/proc/self/comm").read_text().strip()
    assert listener == Listener("tcp", port, name, "127.0.0.1")
