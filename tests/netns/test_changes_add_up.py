"""Incremental changes leave the kernel in the same state as applying the last plan alone.

One host uses netlink and libnftables, the other the program nft.
"""

import os
from collections import Counter
from collections.abc import Iterator

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.model.forwarding import ForwardingTables, Reachability

from tests.netns.driven import Driven
from tests.netns.rig import Namespace, require
from tests.unit.net.clusters import clusters, large_service

#: Each example is some twenty transactions of a kernel.
EXAMPLES = 15
CHANGES = 5


class Host(Driven):
    """A namespace, and a forwarder in it."""

    def __init__(self, name: str, *options: str) -> None:
        self.space = Namespace(name)
        self.space.ip("link add eth0 type veth peer name eth1", "addr add 192.0.2.1/24 dev eth0")
        self.space.ip("link set eth0 up", "link set eth1 up")
        super().__init__(self.space.path, *options)
        self.start()

    def give(self, tables: ForwardingTables) -> None:
        self.order("tables", msgspec.to_builtins(tables))

    def kernel_state(self) -> list[str]:
        """Our whole kernel state, with sets sorted."""
        parts = [
            self.space.run("ip", "-d", "link", "show", "swl0").partition(":")[2],
            self.space.run("ip", "-o", "-4", "addr", "show", "swl0").partition(":")[2],
            self.space.run("ip", "rule"),
            self.space.run("ip", "-4", "route", "show", "table", "all"),
            self.space.run("ip", "-4", "neigh", "show", "nud", "permanent"),
            self.space.run("bridge", "fdb", "show", "dev", "swl0"),
            self.space.run("sysctl", "-a", "-r", r"^net\.ipv4\.(ip_forward|conf\.(all|swl0)\.)"),
        ]
        lines = [line for part in parts for line in sorted(part.splitlines())]
        for family in ("ip", "bridge"):
            listing = self.space.run("nft", "-j", "list", "table", family, "swarmlet")
            lines += sorted(_bare(msgspec.json.decode(listing)["nftables"]))
        return lines

    def delete(self) -> None:
        super().delete()
        self.space.delete()


def _bare(entries: list[dict[str, dict[str, object]]]) -> Iterator[str]:
    """A table's entries without their handles. Rules keep their order."""
    rules = Counter[object]()
    for entry in entries:
        ((kind, body),) = entry.items()
        body = {key: value for key, value in body.items() if key != "handle"}
        if isinstance(elements := body.get("elem"), list):
            body["elem"] = sorted(str(element) for element in elements)
        if kind == "rule":
            body["number"] = rules[body["chain"]]
            rules[body["chain"]] += 1
        yield f"{kind} {sorted(body.items())}"


@pytest.fixture(scope="module")
def hosts():
    require()
    created: list[Host] = []
    try:
        created.append(Host(f"swl{os.getpid()}-follower"))
        created.append(Host(f"swl{os.getpid()}-fresh", "--without-library"))
        yield created[0], created[1]
    finally:
        for host in created:
            host.delete()


def with_services_of(cluster: ForwardingTables, other: ForwardingTables) -> ForwardingTables:
    """The same nodes and networks, with the services and tasks of another cluster."""
    nodes = [peer.number for peer in cluster.peers.values()]
    tasks = {k: replace(t, node=nodes[t.node % len(nodes)]) for k, t in other.tasks.items()}
    return replace(cluster, services=other.services, tasks=tasks)


@settings(
    max_examples=EXAMPLES,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
@given(
    states=st.lists(clusters(), min_size=2, max_size=CHANGES),
    same=st.sampled_from(["nothing", "node", "nodes and networks"]),
)
def test_incremental_changes_equal_a_fresh_start(hosts, states, same):
    """Also if the node's number changes. A repair afterwards changes nothing."""
    follower, fresh = hosts
    if same == "node":
        me = states[0].me
        states = [replace(s, me=me, peers=states[0].peers | s.peers) for s in states]
    elif same != "nothing":
        states = [with_services_of(states[0], state) for state in states]
    for state in states:
        follower.give(state)
    fresh.order("clear")
    fresh.give(states[-1])
    assert follower.kernel_state() == fresh.kernel_state()
    bridges = [d for d in follower.order("differences") if "(network " not in d]
    assert bridges == []
    follower.order("repair")
    assert follower.kernel_state() == fresh.kernel_state()
    assert follower.order("statistics")["failures"] == 0, follower.log()


def test_incremental_changes_of_a_sharded_service_equal_a_fresh_start(hosts):
    """Its shards appear, change, become empty and disappear."""
    follower, fresh = hosts
    full = large_service(1100, nodes=6)
    tasks, service = full.tasks, full.services["s0"]
    canary = replace(tasks["r7"], weight=0, canary_weight=1)
    lost = replace(full.peers["p2"], reach=Reachability.LOST)
    states = [
        full,
        replace(full, tasks=tasks | {"r3": replace(tasks["r3"], serving=False)}),
        replace(full, peers=full.peers | {"p2": lost}),
        replace(
            full, tasks=tasks | {"r7": canary}, services={"s0": replace(service, canary_share=10)}
        ),
        large_service(600, nodes=6),
        large_service(20, nodes=6),
    ]
    follower.give(states[-1])
    for state in states:
        follower.give(state)
        fresh.order("clear")
        fresh.give(state)
        assert follower.kernel_state() == fresh.kernel_state()
        assert [d for d in follower.order("differences") if "(network " not in d] == []
    assert follower.order("statistics")["failures"] == 0, follower.log()
