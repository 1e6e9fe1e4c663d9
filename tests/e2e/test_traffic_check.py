"""``setup`` and ``node add`` check the clients' way to tasks before they say that they are done."""

import signal

import pytest

from tests.e2e.cluster import eventually
from tests.e2e.laptop import PATIENT

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

#: Drops the marks that lead replies back to their client's node, as wrong keys of the map do.
LOSE_REPLIES = """nft 'add table ip fault
add chain ip fault marks { type filter hook prerouting priority mangle + 6; }
add rule ip fault marks ct direction reply meta mark set 0'"""

#: Drops forwarded packets on their way out, where doctor does not look for a firewall.
DROP_FORWARDED = """nft 'add table ip fault
add chain ip fault out { type filter hook postrouting priority 0; }
add rule ip fault out oifname "sl-*" fib saddr type != local drop'"""

#: The kernel's word for a MAC address that a program has chosen. udev replaces a random one.
MAC_IS_SET = "3"

TRACES_OF_CHECK = "docker ps -aq; docker images -q swarmlet-*; ip -o link | grep swarmlet-; :"


def test_setup_and_node_add_succeed_only_if_clients_get_answers_across_nodes(make_laptop):
    laptop = make_laptop(2)
    assert "clients reached tasks on 1 node" in laptop.run("setup", "a")
    laptop.run(*PATIENT)

    laptop.shell("b", LOSE_REPLIES)
    refusal = laptop.run("node", "add", "b", fails=True)
    assert "get no answer through a to a task on b (timed out)\n" in refusal
    assert laptop.on_all(TRACES_OF_CHECK) == ["", ""]
    laptop.shell("b", "nft delete table ip fault")

    # ^C, while the clients wait for answers that a firewall drops.
    laptop.shell("a", DROP_FORWARDED)
    with laptop.start("setup", "a", "b") as process:
        eventually(lambda: "swarmlet-check" in laptop.shell("b", "ip link"), "a client", within=180)
        origin = laptop.shell("b", "cat /sys/class/net/swarmlet-check/addr_assign_type")
        assert origin.strip() == MAC_IS_SET
        process.send_signal(signal.SIGINT)
        assert process.wait() == 130
    eventually(lambda: laptop.on_all(TRACES_OF_CHECK) == ["", ""], "all is removed", within=120)
    refusal = laptop.run("setup", "a", "b", fails=True)
    assert "through a to a task on a (timed out); through b to a task on a" in refusal
    laptop.shell("a", "nft delete table ip fault")

    assert "on 2 nodes through the ports of 2 nodes" in laptop.run("node", "add", "b")
    assert laptop.on_all(TRACES_OF_CHECK) == ["", ""]
    assert laptop.run("service", "ls", "-q") == ""
    assert "No problems" in laptop.run("status")
