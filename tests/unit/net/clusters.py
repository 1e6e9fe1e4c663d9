"""Hypothesis strategies for consistent forwarding records and host facts."""

import base64
from collections.abc import Sequence
from functools import cache

from hypothesis import strategies as st
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkRecord,
    PeerRecord,
    PublishedPort,
    Reachability,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.net.plan.constants import bridge_name
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts, LocalTunnel, PortOwner

NETWORKS = 4


def key(lane: int, number: int) -> str:
    return base64.b64encode(bytes([lane + 1]) * 30 + number.to_bytes(2, "big")).decode()


def keys(number: int, lane: int = 0, *, both: bool = False) -> TunnelKeys:
    """A node's tunnel keys; with ``both``, during a key rotation."""
    first, second = (key(n, number) if both or n == lane else "" for n in (0, 1))
    return TunnelKeys(lanes=(first, second), lane=lane)


def network(n: int, *, internal: bool = False, encrypted: bool = False) -> NetworkRecord:
    return NetworkRecord(
        id=f"net{n}",
        name=f"net-{n}",
        subnet=f"10.{n}.0.0/16",
        gateway=f"10.{n}.0.1",
        internal=internal,
        encrypted=encrypted,
    )


#: Arguments of :func:`keys`. Hypothesis validates a strategy each time that it is built.
lanes = st.none() | st.fixed_dictionaries({"lane": st.integers(0, 1), "both": st.booleans()})
reaches = st.sampled_from(Reachability)
protocols = st.sampled_from(["tcp", "udp", "sctp"])
memberships = st.lists(st.integers(1, NETWORKS - 1), min_size=1, max_size=3, unique=True)
guarded_chains = st.frozensets(st.sampled_from(["INPUT", "raw PREROUTING"]))


@cache
@st.composite
def clusters(draw: st.DrawFn) -> ForwardingTables:
    """The forwarding records of a random cluster, for one of its nodes."""
    numbers = draw(st.lists(st.integers(1, 4095), min_size=1, max_size=5, unique=True))
    networks = {
        f"net{n}": network(n, internal=draw(st.booleans()), encrypted=draw(st.booleans()))
        for n in range(1, NETWORKS)
    }
    services: dict[str, ServiceRecord] = {}
    tasks: dict[str, TaskRecord] = {}
    for s in range(draw(st.integers(0, 4))):
        joined = draw(memberships)
        services[f"s{s}"] = ServiceRecord(
            id=f"s{s}",
            name=f"service-{s}",
            attachments=tuple(
                Attachment(f"net{n}", f"10.{n}.255.{s + 1}" if draw(st.booleans()) else "")
                for n in joined
            ),
            ports=tuple(
                PublishedPort(draw(protocols), 8000 + 10 * s + p, 80)
                for p in range(draw(st.integers(0, 2)))
            ),
            sticky=draw(st.booleans()),
            publish_address=draw(st.sampled_from(["", "192.0.2.1"])),
        )
        for t in range(draw(st.integers(0, 4))):
            key = f"s{s}t{t}"
            tasks[key] = TaskRecord(
                id=key,
                service_id=f"s{s}",
                name=f"service-{s}.{t}",
                node=draw(st.sampled_from(numbers)),
                attachments=tuple(Attachment(f"net{n}", f"10.{n}.{s}.{t + 10}") for n in joined),
                serving=draw(st.booleans()),
                weight=draw(st.integers(0, 1000)),
            )
    for c in range(draw(st.integers(0, 3))):
        joined = draw(memberships)
        tasks[f"c{c}"] = TaskRecord(
            id=f"c{c}",
            service_id="",
            name=f"plain-{c}",
            node=draw(st.sampled_from(numbers)),
            attachments=tuple(Attachment(f"net{n}", f"10.{n}.200.{c}") for n in joined),
            serving=draw(st.booleans()),
        )
    return ForwardingTables(
        me=numbers[0],
        peers={
            f"p{n}": PeerRecord(
                id=f"p{n}",
                number=n,
                addr=f"192.0.2.{i + 1}",
                reach=draw(reaches),
                tunnel=keys(n, **lane) if (lane := draw(lanes)) else None,
            )
            for i, n in enumerate(numbers)
        },
        networks=networks,
        services=services,
        tasks=tasks,
    )


def replicas(count: int, nodes: Sequence[int], service: str = "s0") -> dict[str, TaskRecord]:
    """Serving tasks in network 1, at addresses that :func:`clusters` does not use."""
    return {
        f"r{t}": TaskRecord(
            id=f"r{t}",
            service_id=service,
            name=f"replica.{t}",
            node=nodes[t % len(nodes)],
            attachments=(Attachment("net1", f"10.1.{100 + t // 250}.{1 + t % 250}"),),
            serving=True,
        )
        for t in range(count)
    }


def large_service(count: int, nodes: int) -> ForwardingTables:
    """One service with a virtual address and a published port."""
    numbers = range(1, nodes + 1)
    service = ServiceRecord(
        id="s0",
        name="large",
        attachments=(Attachment("net1", "10.1.255.1"),),
        ports=(PublishedPort("tcp", 8000, 80),),
    )
    return ForwardingTables(
        me=1,
        peers={f"p{n}": PeerRecord(id=f"p{n}", number=n, addr=f"192.0.2.{n}") for n in numbers},
        networks={"net1": network(1)},
        services={"s0": service},
        tasks=replicas(count, numbers),
    )


@cache
@st.composite
def hosts(draw: st.DrawFn) -> HostNetworkFacts:
    """Random host facts, with identified and unidentified bridge ports."""
    own = keys(5000, **lane) if (lane := draw(lanes)) else None
    return HostNetworkFacts(
        tunnel=LocalTunnel(own, warming=draw(st.booleans())) if own else None,
        has_address=draw(st.booleans()),
        underlay_mtu=draw(st.sampled_from([1400, 1500, 9000])),
        bridge_nf=draw(st.booleans()),
        gateways=frozenset({"02:42:00:00:00:01"}) if draw(st.booleans()) else frozenset(),
        accept_chain=draw(st.sampled_from(["", "DOCKER-USER", "FORWARD"])),
        guarded=draw(guarded_chains),
        ports={
            f"veth{n}": BridgePort(
                bridge_name(f"net{n}"),
                number=n,
                owner=PortOwner(f"10.{n}.0.10", f"02:42:0a:{n:02x}:00:0a")
                if draw(st.booleans())
                else None,
            )
            for n in draw(st.sets(st.integers(1, NETWORKS - 1)))
        },
    )
