"""What holds of every plan."""

import ipaddress
import tracemalloc
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    PeerRecord,
    PublishedPort,
    Reachability,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.networks import NodeAddressKind, node_address
from swarmlet.net.plan.balancing import WeightedBackend
from swarmlet.net.plan.constants import DEVICE, ENCRYPTED_DEVICE, bridge_name
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.links import LinkState, diff_links
from swarmlet.net.plan.nft_messages import encode_transaction
from swarmlet.net.plan.planner import ForwardingPlan, build_plan, removed_backends
from swarmlet.net.plan.report import ObservedHost, find_drift, format_plan
from swarmlet.net.plan.ruleset import Dnat, diff_tables, expected_listing, replace_script, to_script

from tests.examples import given_shared
from tests.unit.net.clusters import clusters, hosts, network
from tests.unit.net.kernel_model import obey


def reach(tables: ForwardingTables, task: TaskRecord) -> Reachability:
    if task.node == tables.me:
        return Reachability.READY
    return tables.peers[f"p{task.node}"].reach


def addresses(tasks: "list[TaskRecord]") -> set[str]:
    return {place.address for task in tasks for place in task.attachments}


def encrypted(tables: ForwardingTables, network: str) -> bool:
    return tables.networks[network].encrypted


def exchanges(
    tables: ForwardingTables, host: HostNetworkFacts, task: TaskRecord, network: str
) -> bool:
    """Whether this node can reach a task in a network, encrypted if it must be."""
    if task.node == tables.me or not encrypted(tables, network):
        return True
    return host.tunnel is not None and tables.peers[f"p{task.node}"].tunnel is not None


def reached(
    tables: ForwardingTables, host: HostNetworkFacts, tasks: "list[TaskRecord]"
) -> set[str]:
    return {
        place.address
        for task in tasks
        for place in task.attachments
        if exchanges(tables, host, task, place.network_id)
    }


def observed(wanted: ForwardingPlan) -> ObservedHost:
    return ObservedHost(
        wanted.links,
        {key: expected_listing(table) for key, table in wanted.rules.items()},
        frozenset(bridge.name for bridge in wanted.bridges.values()),
    )


@given(clusters(), hosts(), st.randoms())
def test_the_same_records_give_the_same_plan(tables, host, order):
    """To the byte, in whatever order the records came."""
    shuffled = {}
    for name in ("peers", "networks", "services", "tasks"):
        records = list(getattr(tables, name).items())
        order.shuffle(records)
        shuffled[name] = dict(records)
    other = build_plan(replace(tables, **shuffled), host)
    this = build_plan(tables, host)
    assert format_plan(other) == format_plan(this)
    assert replace_script(other.rules) == replace_script(this.rules)


@given(st.lists(st.tuples(clusters(), hosts()), min_size=2, max_size=3), st.data())
def test_the_plan_before_changes_nothing(states, data):
    """Whatever is taken from it: a plan is what it would be from scratch."""
    made = ForwardingPlan()
    for state, host in states:
        tables = replace(state, tasks=with_a_double(state.tasks, data))
        made = build_plan(tables, host, made)
        alone = build_plan(tables, host)
        assert made == alone


@given(clusters(), hosts(), st.data())
def test_a_series_of_small_changes_leads_to_the_whole_plan(tables, host, data):
    """Nodes and networks stay, and most records: then only parts are exchanged, again and again."""
    state, made = tables, build_plan(tables, host)
    for _ in range(data.draw(st.integers(2, 6))):
        state = with_a_change(state, tables, data)
        made = build_plan(state, host, made)
        assert made == build_plan(state, host)


def spread_over_nodes(services: int, replicas: int) -> ForwardingTables:
    """Published services in one network, each on a node of its own."""
    return ForwardingTables(
        me=1,
        peers={
            f"p{n}": PeerRecord(id=f"p{n}", number=n, addr=f"192.0.2.{n}")
            for n in range(1, services + 2)
        },
        networks={"net1": network(1)},
        services={
            f"s{s}": ServiceRecord(
                id=f"s{s}", name=f"s{s}", ports=(PublishedPort("tcp", s + 1, 80),)
            )
            for s in range(services)
        },
        tasks={
            f"s{s}t{t}": TaskRecord(
                id=f"s{s}t{t}",
                service_id=f"s{s}",
                name=f"s{s}.{t}",
                node=s + 2,
                serving=True,
                attachments=(Attachment("net1", f"10.1.{10 * s + t // 250}.{1 + t % 250}"),),
            )
            for s in range(services)
            for t in range(replicas)
        },
    )


def test_an_update_of_a_large_service_does_not_fill_the_memory():
    tables, made, used = spread_over_nodes(1, 600), ForwardingPlan(), []
    tracemalloc.start()
    try:
        for task in list(tables.tasks.values())[:80]:
            tasks = tables.tasks | {task.id: replace(task, serving=False)}
            made = build_plan(replace(tables, tasks=tasks), HostNetworkFacts(), made)
            expected_listing(made.rules["ip"])
            used.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert used[-1] - used[40] < 100_000


@given(clusters(), hosts(), st.data())
def test_a_series_of_changed_nodes_and_networks_leads_to_the_whole_plan(tables, host, data):
    state, made = tables, build_plan(tables, host)
    for _ in range(data.draw(st.integers(2, 6))):
        of = data.draw(st.sampled_from(["peers", "networks"]))
        known, records = getattr(tables, of), dict(getattr(state, of))
        if not known:
            continue
        key = data.draw(st.sampled_from(sorted(known)))
        changes = (
            [{}, {"tunnel": None}, *({"reach": reach} for reach in Reachability)]
            if of == "peers"
            else [{}, {"mtu": 1300}, {"internal": True}, {"encrypted": not known[key].encrypted}]
        )
        change = data.draw(st.sampled_from([None, *changes]))
        records[key] = replace(known[key], **change or {})
        if change is None:
            del records[key]
        state = replace(state, **{of: records})
        made = build_plan(state, host, made)
        assert made == build_plan(state, host)


def test_a_node_or_network_that_changes_concerns_only_its_services():
    tables = spread_over_nodes(3, 2)
    old = build_plan(tables, HostNetworkFacts())
    peers = tables.peers | {
        "p2": replace(tables.peers["p2"], reach=Reachability.LOST),
        "p9": PeerRecord(id="p9", number=9, addr="192.0.2.9"),
    }
    changed = replace(tables, peers=peers, networks=tables.networks | {"net2": network(2)})
    new = build_plan(changed, HostNetworkFacts(), old)
    assert [key for key, part in new.parts.each.items() if part is not old.parts.each[key]] == [
        "s0"
    ]


@given(st.lists(st.tuples(st.integers(0, 7), st.integers(21, 24)), max_size=8))
def test_of_networks_that_overlap_the_first_is_used(subnets):
    networks, used = {}, {}
    for number, (third, length) in enumerate(subnets):
        subnet = ipaddress.IPv4Network((f"10.1.{third}.0", length), strict=False)
        networks[f"net{number}"] = replace(network(number), subnet=str(subnet))
        if not any(map(subnet.overlaps, used.values())):
            used[f"net{number}"] = subnet
    made = build_plan(ForwardingTables(me=1, networks=networks), HostNetworkFacts())
    assert list(made.parts.topology.networks) == list(used)


def test_networks_are_not_compared_in_pairs():
    networks = {f"net{n}": network(n) for n in range(1, 200)}
    with mock.patch.object(ipaddress.IPv4Network, "overlaps", return_value=False) as overlaps:
        build_plan(ForwardingTables(me=1, networks=networks), HostNetworkFacts())
    assert overlaps.call_count < len(networks)


def with_a_change(
    now: ForwardingTables, first: ForwardingTables, data: st.DataObject
) -> ForwardingTables:
    """A record less, back, or another one; it may claim what a second one has, too."""
    of = data.draw(st.sampled_from(["tasks", "services"]))
    known, records = getattr(first, of), dict(getattr(now, of))
    if not known:
        return now
    key, other = (data.draw(st.sampled_from(sorted(known))) for _ in range(2))
    match data.draw(st.sampled_from(["gone", "back", "double", "changed", "halted"])):
        case "gone":
            records.pop(key, None)
        case "back":
            records[key] = known[key]
        case "double":
            records[key] = replace(known[key], attachments=known[other].attachments)
        case "changed" if of == "tasks":
            owner = known[other].service_id
            records[key] = replace(known[key], serving=not known[key].serving, service_id=owner)
        case "changed":
            records[key] = replace(known[key], ports=known[other].ports)
        case _:
            return replace(now, halted=now.halted ^ {key})
    return replace(now, **{of: records})


def with_a_double(tasks: dict[str, TaskRecord], data: st.DataObject) -> dict[str, TaskRecord]:
    """Perhaps two of the tasks have the same addresses."""
    if not tasks or not data.draw(st.booleans()):
        return tasks
    one, other = (data.draw(st.sampled_from(sorted(tasks))) for _ in range(2))
    return tasks | {one: replace(tasks[one], attachments=tasks[other].attachments)}


@given(clusters(), hosts(), st.data())
def test_only_the_part_of_who_changed_is_made_anew(tables, host, data):
    """Those of other services are the same objects."""
    if not tables.tasks:
        return
    key = data.draw(st.sampled_from(sorted(tables.tasks)))
    task = tables.tasks[key]
    before = build_plan(tables, host)
    tasks = tables.tasks | {key: replace(task, weight=task.weight + 1)}
    after = build_plan(replace(tables, tasks=tasks), host, before)
    old = {id(part) for part in before.parts.each.values()}
    (anew,) = (part for part in after.parts.each.values() if id(part) not in old)
    assert key in anew.tasks


@given_shared(clusters(), hosts())
def test_each_live_remote_task_has_one_route(tables, host):
    """By its node; local tasks and those of lost nodes have none."""
    routes = build_plan(tables, host).links.routes
    remote = [
        t
        for t in tables.tasks.values()
        if t.node != tables.me and reach(tables, t) != Reachability.LOST
    ]
    to_tasks = {d for d in routes if str(d).startswith("10.")}
    assert to_tasks == reached(tables, host, remote)
    for task in remote:
        for place in task.attachments:
            if place.address not in to_tasks:
                continue
            sealed = encrypted(tables, place.network_id)
            node = node_address(
                task.node, NodeAddressKind.ENCRYPTED if sealed else NodeAddressKind.OVERLAY
            )
            device = ENCRYPTED_DEVICE if sealed else DEVICE
            assert (routes[place.address].gateway, routes[place.address].device) == (node, device)


@given_shared(clusters(), hosts())
def test_what_is_not_live_is_dead(tables, host):
    """The addresses of all tasks but those of lost nodes are alive, if they can be reached."""
    living = [t for t in tables.tasks.values() if reach(tables, t) != Reachability.LOST]
    assert set(build_plan(tables, host).live) == reached(tables, host, living)


@given(clusters(), hosts(), st.data())
def test_what_has_no_process_is_as_good_as_gone(tables, host, data):
    """To clients; but it may come back, so its places are kept."""
    own = [t for t in tables.tasks.values() if t.node == tables.me]
    dead = data.draw(st.sets(st.sampled_from(own))) if own else set()
    halted = frozenset(task.id for task in dead)
    with_it, without = build_plan(replace(tables, halted=halted), host), build_plan(tables, host)
    gone = addresses([tables.tasks[ident] for ident in halted])
    assert set(with_it.live) == set(without.live) - gone
    for frontend, backends in without.balanced.items():
        assert with_it.balanced[frontend] == tuple(b for b in backends if b.address not in gone)
    assert (with_it.links, with_it.bridges) == (without.links, without.bridges)


@given_shared(clusters(), hosts())
def test_backends_are_those_that_serve(tables, host):
    """On nodes that are well, with their weights, in that network; all of them and no others."""
    balanced = build_plan(tables, host).balanced
    for service in tables.services.values():
        serving = [
            t
            for t in tables.tasks.values()
            if t.service_id == service.id
            and t.serving
            and t.weight
            and reach(tables, t) == Reachability.READY
        ]
        for place in service.attachments:
            if not place.address:
                continue
            wanted = {
                WeightedBackend(p.address, t.weight)
                for t in serving
                for p in t.attachments
                if p.network_id == place.network_id and exchanges(tables, host, t, p.network_id)
            }
            assert set(balanced[place.address]) == wanted
        for port in service.ports:
            at = f"{service.publish_address} . " if service.publish_address else ""
            backends = balanced[f"{at}{port.protocol} . {port.published}"]
            outward = [p.network_id for p in service.attachments]
            outward = [n for n in outward if not tables.networks[n].internal] or outward
            able = [t for t in serving if exchanges(tables, host, t, outward[0])]
            assert len(backends) == len(able)
            assert {b.address for b in backends} <= addresses(able)


@pytest.mark.parametrize(
    ("networks", "reached"),
    [
        (("net1",), "10.1.0.10"),
        (("net2", "net1"), "10.1.0.10"),  # it has just joined net2
        (("net2",), "10.1.0.10"),  # it has just changed from net1 to net2
        (("net3", "net1"), "10.1.0.10"),  # net3 is internal
        ((), "10.1.0.10"),
    ],
)
def test_a_published_port_leads_to_tasks_from_before_the_service_changed_networks(
    networks, reached
):
    """An update replaces them one after the other; meanwhile they are all that there is."""
    tables = ForwardingTables(
        me=1,
        networks={f"net{n}": network(n, internal=n == 3) for n in (1, 2, 3)},
        services={
            "s": ServiceRecord(
                id="s",
                name="web",
                attachments=tuple(Attachment(n, f"10.{n[-1]}.0.2") for n in networks),
                ports=(PublishedPort("tcp", 8080, 80),),
            )
        },
        tasks={
            "t": TaskRecord(
                id="t",
                service_id="s",
                name="web.1",
                node=1,
                serving=True,
                attachments=(Attachment("net3", "10.3.0.10"), Attachment("net1", "10.1.0.10")),
            )
        },
    )
    (backend,) = build_plan(tables, HostNetworkFacts()).balanced["tcp . 8080"]
    assert backend.address == reached


@given_shared(clusters(), hosts())
def test_a_bridge_for_each_network_of_a_local_task(tables, host):
    """With a name that the kernel takes, and room for VXLAN's headers."""
    bridges = build_plan(tables, host).bridges
    local = [t for t in tables.tasks.values() if t.node == tables.me]
    assert bridges.keys() == {p.network_id for t in local for p in t.attachments}
    for key, bridge in bridges.items():
        assert bridge.name == bridge_name(key)
        assert len(bridge.name) <= 15
        assert bridge.mtu == host.underlay_mtu - (130 if encrypted(tables, key) else 50)


@given_shared(clusters(), hosts())
def test_only_own_addresses_come_from_a_bridge(tables, host):
    """Of a local task, on each bridge that it is plugged into."""
    rules = build_plan(tables, host).rules
    local = [t for t in tables.tasks.values() if t.node == tables.me]
    assert set(rules["ip"].sets["sources"].items) == {
        (bridge_name(a.network_id), b.address)
        for t in local
        for a in t.attachments
        for b in t.attachments
    }


@given_shared(clusters(), hosts())
def test_a_port_brings_what_its_container_was_given(tables, host):
    """Its hardware address, and all addresses of that task; others may have none of that."""
    sets = build_plan(tables, host).rules["bridge"].sets
    owners = {name: port.owner for name, port in host.ports.items() if port.owner}
    local = [t for t in tables.tasks.values() if t.node == tables.me]
    assert sets["owned"].items.keys() == owners.keys()
    assert sets["macs"].items.keys() == {(port, o.mac) for port, o in owners.items()}
    assert sets["taken"].items.keys() == {owner.mac for owner in owners.values()}
    for port, owner in owners.items():
        pins = {address for name, address in sets["pins"].items if name == port}
        tasks = [addresses([task]) for task in local if owner.address in addresses([task])]
        assert pins in (tasks or [{owner.address}])
    given_out = {owner.address for owner in owners.values()}
    assert sets["unclaimed"].items.keys() == addresses(local) - given_out


@given_shared(clusters(), hosts())
def test_applying_twice_changes_nothing(tables, host):
    """From nothing to the plan; and from the plan, nothing is to be done, and nothing differs."""
    wanted = build_plan(tables, host)
    done = obey(LinkState(), diff_links(LinkState(), wanted.links))
    assert done == wanted.links
    again = diff_links(done, wanted.links)
    assert not any(msgspec.structs.astuple(again))
    assert diff_tables(wanted.rules, wanted.rules) == []
    assert find_drift(wanted, observed(wanted)) == []


@given(clusters(), hosts(), clusters(), hosts())
def test_any_plan_leads_to_any_other(tables, host, others, other_host):
    """And back to nothing."""
    old, new = build_plan(tables, host), build_plan(others, other_host)
    links = obey(old.links, diff_links(old.links, new.links))
    # Hairpins and settings of what is no more needed stay with their device.
    assert replace(links, hairpin=new.links.hairpin, sysctls=new.links.sysctls) == new.links
    gone = obey(links, diff_links(links, LinkState()))
    assert replace(gone, hairpin=frozenset(), sysctls={}) == LinkState()
    if old.tables.me != new.tables.me:
        assert find_drift(old, observed(new))


@given(clusters(), hosts(), st.data())
def test_one_task_changes_little(tables, host, data):
    """Its service's chains and its own elements; never the whole."""
    if not tables.tasks:
        return
    key = data.draw(st.sampled_from(sorted(tables.tasks)))
    task = tables.tasks[key]
    new = replace(tables, tasks=tables.tasks | {key: replace(task, serving=not task.serving)})
    commands = diff_tables(build_plan(tables, host).rules, build_plan(new, host).rules)
    assert commands is not None
    assert encode_transaction(commands) is not None  # and needs no look at all that is there
    if task.is_plain:  # it can be reached before it runs: nothing changes but its names
        assert commands == []
        return
    service = tables.services[task.service_id]
    chains = {f"v_{service.id}_{p.network_id}" for p in service.attachments}
    for line in to_script(commands).splitlines():
        verb, what, _, _, name, *_ = line.split()
        assert (verb, what) in {("flush", "chain"), ("add", "rule")}
        assert name in chains or name.startswith("p_")


@given(clusters(), hosts(), clusters())
def test_a_busy_flow_is_forgotten_when_its_backend_leaves(tables, host, others):
    """Each that is no more behind what it was behind, or is dead; and only those."""
    old, new = build_plan(tables, host), build_plan(replace(others, me=tables.me), host)
    assert removed_backends(old, new) == (old.live.keys() - new.live.keys()) | {
        b.address
        for frontend, backends in old.balanced.items()
        for b in backends
        if b.address not in {n.address for n in new.balanced.get(frontend, ())}
    }
    assert removed_backends(old, old) == set()


def test_who_does_not_know_itself_plans_nothing():
    """Records may come before the node's number does."""
    assert (
        build_plan(ForwardingTables(networks={"net1": network(1)}), HostNetworkFacts()).links
        == LinkState()
    )


def test_contradictions_are_left_out_and_named():
    """Nothing that a manager may say breaks the node's whole ruleset."""
    tables = ForwardingTables(
        me=1,
        networks={
            "net1": network(1),
            "net2": replace(network(2), subnet="10.1.128.0/17"),
            "net3": replace(network(3), subnet="nonsense"),
        },
        tasks={
            key: TaskRecord(
                id=key,
                service_id="s",
                name=key,
                node=1,
                attachments=(Attachment("net1", address),),
            )
            for key, address in (("a", "10.1.0.5"), ("b", "10.1.0.5"), ("c", "x; flush ruleset"))
        },
    )
    made = build_plan(tables, HostNetworkFacts())
    assert made.problems == (
        "network net-2: overlaps network net-1",
        "network net-3: no usable subnet",
        "10.1.0.5: both a and b have it",
    )
    assert set(made.live) == {"10.1.0.5"}


def test_a_port_of_two_services_is_the_first_ones():
    """Whole: its chain, its backends; and it is said."""
    tables = ForwardingTables(
        me=1,
        networks={"net1": network(1)},
        services={
            key: ServiceRecord(id=key, name=key, ports=(PublishedPort("tcp", 80, target),))
            for key, target in (("a", 8080), ("b", 9090))
        },
        tasks={
            f"t{key}": TaskRecord(
                id=f"t{key}",
                service_id=key,
                name=key,
                node=1,
                attachments=(Attachment("net1", address),),
                serving=True,
            )
            for key, address in (("a", "10.1.0.5"), ("b", "10.1.0.6"))
        },
    )
    made = build_plan(tables, HostNetworkFacts())
    assert made.problems == ("tcp . 80: two services have it",)
    assert made.balanced["tcp . 80"] == (WeightedBackend("10.1.0.5", 1),)
    assert made.rules["ip"].chains["p_tcp_80"].rules[1] == Dnat("10.1.0.5", "tcp", 8080)


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ({"devices": {}}, f"device {DEVICE} is missing"),
        ({"routes": {}}, "route 10.1.0.9/32 (task far) is missing"),
        ({"accept": frozenset()}, "accepting rule in iptables chain FORWARD is missing"),
    ],
)
def test_differences_are_named(change, name):
    """By what is missing, and whose it is."""
    task = TaskRecord(
        id="t", service_id="s", name="far", node=2, attachments=(Attachment("net1", "10.1.0.9"),)
    )
    peers = {f"p{n}": PeerRecord(id=f"p{n}", number=n, addr=f"192.0.2.{n}") for n in (1, 2)}
    tables = ForwardingTables(me=1, peers=peers, networks={"net1": network(1)}, tasks={"t": task})
    wanted = build_plan(tables, HostNetworkFacts(accept_chain="DOCKER-USER"))
    found = observed(wanted)
    found = replace(found, links=replace(found.links, **change))
    assert name in find_drift(wanted, found)
