"""Properties of every forwarding plan."""

import gc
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

from tests.examples import given_few, given_shared
from tests.unit.net.clusters import clusters, hosts, network
from tests.unit.net.kernel_model import apply_changes


def reach(tables: ForwardingTables, task: TaskRecord) -> Reachability:
    if task.node == tables.me:
        return Reachability.READY
    return tables.peers[f"p{task.node}"].reach


def addresses(tasks: "list[TaskRecord]") -> set[str]:
    return {attachment.address for task in tasks for attachment in task.attachments}


def encrypted(tables: ForwardingTables, network: str) -> bool:
    return tables.networks[network].encrypted


def can_reach(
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
        attachment.address
        for task in tasks
        for attachment in task.attachments
        if can_reach(tables, host, task, attachment.network_id)
    }


def observed(expected: ForwardingPlan) -> ObservedHost:
    return ObservedHost(
        expected.links,
        {key: expected_listing(table) for key, table in expected.rules.items()},
        frozenset(bridge.name for bridge in expected.bridges.values()),
    )


@given_few(clusters(), hosts(), st.randoms())
def test_the_plan_does_not_depend_on_the_order_of_the_records(tables, host, order):
    shuffled = {}
    for name in ("peers", "networks", "services", "tasks"):
        records = list(getattr(tables, name).items())
        order.shuffle(records)
        shuffled[name] = dict(records)
    other = build_plan(replace(tables, **shuffled), host)
    this = build_plan(tables, host)
    assert format_plan(other) == format_plan(this)
    assert replace_script(other.rules) == replace_script(this.rules)


@given_few(st.lists(st.tuples(clusters(), hosts()), min_size=2, max_size=3), st.data())
def test_reusing_the_previous_plan_does_not_change_the_result(states, data):
    plan = ForwardingPlan()
    for state, host in states:
        tables = replace(state, tasks=with_duplicate_addresses(state.tasks, data))
        plan = build_plan(tables, host, plan)
        from_scratch = build_plan(tables, host)
        assert plan == from_scratch


@given_few(clusters(), hosts(), st.data())
def test_incremental_plans_after_task_and_service_changes_equal_plans_from_scratch(
    tables, host, data
):
    state, plan = tables, build_plan(tables, host)
    for _ in range(data.draw(st.integers(2, 6))):
        state = with_a_change(state, tables, data)
        plan = build_plan(state, host, plan)
        assert plan == build_plan(state, host)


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
    tables, plan, used = spread_over_nodes(1, 600), ForwardingPlan(), []
    tracemalloc.start()
    try:
        for number, task in enumerate(list(tables.tasks.values())[:80], 1):
            tasks = tables.tasks | {task.id: replace(task, serving=False)}
            plan = build_plan(replace(tables, tasks=tasks), HostNetworkFacts(), plan)
            expected_listing(plan.rules["ip"])
            if number % 40 == 0:
                gc.collect()  # or the result would depend on when the collector has last run
                used.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert used[1] - used[0] < 100_000


@given_few(clusters(), hosts(), st.data())
def test_incremental_plans_after_node_and_network_changes_equal_plans_from_scratch(
    tables, host, data
):
    state, plan = tables, build_plan(tables, host)
    for _ in range(data.draw(st.integers(2, 6))):
        kind = data.draw(st.sampled_from(["peers", "networks"]))
        known, records = getattr(tables, kind), dict(getattr(state, kind))
        if not known:
            continue
        key = data.draw(st.sampled_from(sorted(known)))
        changes = (
            [{}, {"tunnel": None}, *({"reach": reach} for reach in Reachability)]
            if kind == "peers"
            else [{}, {"mtu": 1300}, {"internal": True}, {"encrypted": not known[key].encrypted}]
        )
        change = data.draw(st.sampled_from([None, *changes]))
        records[key] = replace(known[key], **change or {})
        if change is None:
            del records[key]
        state = replace(state, **{kind: records})
        plan = build_plan(state, host, plan)
        assert plan == build_plan(state, host)


def test_a_changed_node_or_network_replans_only_the_services_that_use_it():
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
    plan = build_plan(ForwardingTables(me=1, networks=networks), HostNetworkFacts())
    assert list(plan.parts.topology.networks) == list(used)


def test_the_check_for_overlapping_subnets_is_not_quadratic():
    networks = {f"net{n}": network(n) for n in range(1, 200)}
    with mock.patch.object(ipaddress.IPv4Network, "overlaps", return_value=False) as overlaps:
        build_plan(ForwardingTables(me=1, networks=networks), HostNetworkFacts())
    assert overlaps.call_count < len(networks)


def with_a_change(
    now: ForwardingTables, first: ForwardingTables, data: st.DataObject
) -> ForwardingTables:
    """Remove, restore or change one record, possibly so that it conflicts with another."""
    kind = data.draw(st.sampled_from(["tasks", "services"]))
    known, records = getattr(first, kind), dict(getattr(now, kind))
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
        case "changed" if kind == "tasks":
            owner = known[other].service_id
            records[key] = replace(known[key], serving=not known[key].serving, service_id=owner)
        case "changed":
            records[key] = replace(known[key], ports=known[other].ports)
        case _:
            return replace(now, halted=now.halted ^ {key})
    return replace(now, **{kind: records})


def with_duplicate_addresses(
    tasks: dict[str, TaskRecord], data: st.DataObject
) -> dict[str, TaskRecord]:
    """The tasks, of which two may have the same addresses."""
    if not tasks or not data.draw(st.booleans()):
        return tasks
    first, other = (data.draw(st.sampled_from(sorted(tasks))) for _ in range(2))
    return tasks | {first: replace(tasks[first], attachments=tasks[other].attachments)}


@given_few(clusters(), hosts(), st.data())
def test_a_changed_task_replans_only_its_own_service(tables, host, data):
    if not tables.tasks:
        return
    key = data.draw(st.sampled_from(sorted(tables.tasks)))
    task = tables.tasks[key]
    before = build_plan(tables, host)
    tasks = tables.tasks | {key: replace(task, weight=task.weight + 1)}
    after = build_plan(replace(tables, tasks=tasks), host, before)
    old = {id(part) for part in before.parts.each.values()}
    (replanned,) = (part for part in after.parts.each.values() if id(part) not in old)
    assert key in replanned.tasks


@given_shared(clusters(), hosts())
def test_each_live_remote_task_has_a_route_through_its_node(tables, host):
    """Local tasks and the tasks of lost nodes have none."""
    routes = build_plan(tables, host).links.routes
    remote = [
        t
        for t in tables.tasks.values()
        if t.node != tables.me and reach(tables, t) != Reachability.LOST
    ]
    to_tasks = {d for d in routes if str(d).startswith("10.")}
    assert to_tasks == reached(tables, host, remote)
    for task in remote:
        for attachment in task.attachments:
            if attachment.address not in to_tasks:
                continue
            is_encrypted = encrypted(tables, attachment.network_id)
            node = node_address(
                task.node, NodeAddressKind.ENCRYPTED if is_encrypted else NodeAddressKind.OVERLAY
            )
            device = ENCRYPTED_DEVICE if is_encrypted else DEVICE
            assert (routes[attachment.address].gateway, routes[attachment.address].device) == (
                node,
                device,
            )


@given_shared(clusters(), hosts())
def test_all_reachable_tasks_are_live_except_those_of_lost_nodes(tables, host):
    living = [t for t in tables.tasks.values() if reach(tables, t) != Reachability.LOST]
    assert set(build_plan(tables, host).live) == reached(tables, host, living)


@given_few(clusters(), hosts(), st.data())
def test_a_task_whose_container_died_gets_no_traffic_but_keeps_routes_and_bridges(
    tables, host, data
):
    own = [t for t in tables.tasks.values() if t.node == tables.me]
    dead = data.draw(st.sets(st.sampled_from(own))) if own else set()
    halted = frozenset(task.id for task in dead)
    with_halted, without = (
        build_plan(replace(tables, halted=halted), host),
        build_plan(tables, host),
    )
    gone = addresses([tables.tasks[ident] for ident in halted])
    assert set(with_halted.live) == set(without.live) - gone
    for frontend, backends in without.balanced.items():
        if rest := tuple(b for b in backends if b.address not in gone):
            assert with_halted.balanced[frontend] == rest
        else:
            suspects = (t for t in tables.tasks.values() if reach(tables, t) == "suspect")
            assert {b.address for b in with_halted.balanced[frontend]} <= addresses(suspects)
    assert (with_halted.links, with_halted.bridges) == (without.links, without.bridges)


@given_shared(clusters(), hosts())
def test_the_backends_are_exactly_the_serving_tasks_on_ready_or_else_on_suspect_nodes(tables, host):
    balanced = build_plan(tables, host).balanced
    for service in tables.services.values():
        own = [t for t in tables.tasks.values() if t.service_id == service.id]
        ready, suspect = (
            [t for t in own if t.serving and t.weight and reach(tables, t) == state]
            for state in (Reachability.READY, Reachability.SUSPECT)
        )
        serving = ready or suspect
        for attachment in service.attachments:
            if not attachment.address:
                continue
            expected = {
                WeightedBackend(p.address, t.weight)
                for t in serving
                for p in t.attachments
                if p.network_id == attachment.network_id
                and can_reach(tables, host, t, p.network_id)
            }
            assert set(balanced[attachment.address]) == expected
        for port in service.ports:
            at = f"{service.publish_address} . " if service.publish_address else ""
            backends = balanced[f"{at}{port.protocol} . {port.published}"]
            outward = [p.network_id for p in service.attachments]
            outward = [n for n in outward if not tables.networks[n].internal] or outward
            reachable = [t for t in serving if can_reach(tables, host, t, outward[0])]
            assert len(backends) == len(reachable)
            assert {b.address for b in backends} <= addresses(reachable)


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
def test_a_published_port_reaches_old_tasks_after_the_service_changed_networks(networks, reached):
    """During an update, they may be the only tasks."""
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
def test_each_network_of_a_local_task_has_a_bridge_with_a_valid_name_and_mtu(tables, host):
    bridges = build_plan(tables, host).bridges
    local = [t for t in tables.tasks.values() if t.node == tables.me]
    assert bridges.keys() == {p.network_id for t in local for p in t.attachments}
    for key, bridge in bridges.items():
        assert bridge.name == bridge_name(key)
        assert len(bridge.name) <= 15
        assert bridge.mtu == host.underlay_mtu - (130 if encrypted(tables, key) else 50)


@given_shared(clusters(), hosts())
def test_a_bridge_allows_only_the_source_addresses_of_its_local_tasks(tables, host):
    rules = build_plan(tables, host).rules
    local = [t for t in tables.tasks.values() if t.node == tables.me]
    assert set(rules["ip"].sets["sources"].items) == {
        (bridge_name(a.network_id), b.address)
        for t in local
        for a in t.attachments
        for b in t.attachments
    }


@given_shared(clusters(), hosts())
def test_a_bridge_port_may_use_only_the_mac_and_addresses_of_its_container(tables, host):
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
def test_an_applied_plan_leaves_no_further_commands_and_no_drift(tables, host):
    expected = build_plan(tables, host)
    done = apply_changes(LinkState(), diff_links(LinkState(), expected.links))
    assert done == expected.links
    again = diff_links(done, expected.links)
    assert not any(msgspec.structs.astuple(again))
    assert diff_tables(expected.rules, expected.rules) == []
    assert find_drift(expected, observed(expected)) == []


@given_few(clusters(), hosts(), clusters(), hosts())
def test_link_commands_turn_any_plan_into_any_other_and_back_into_nothing(
    tables, host, others, other_host
):
    old, new = build_plan(tables, host), build_plan(others, other_host)
    links = apply_changes(old.links, diff_links(old.links, new.links))
    # Hairpin modes and sysctls that are no longer needed stay with their device.
    assert replace(links, hairpin=new.links.hairpin, sysctls=new.links.sysctls) == new.links
    gone = apply_changes(links, diff_links(links, LinkState()))
    assert replace(gone, hairpin=frozenset(), sysctls={}) == LinkState()
    if old.tables.me != new.tables.me:
        assert find_drift(old, observed(new))


@given_few(clusters(), hosts(), st.data())
def test_a_task_that_starts_or_stops_serving_changes_only_its_services_chains(tables, host, data):
    if not tables.tasks:
        return
    key = data.draw(st.sampled_from(sorted(tables.tasks)))
    task = tables.tasks[key]
    new = replace(tables, tasks=tables.tasks | {key: replace(task, serving=not task.serving)})
    commands = diff_tables(build_plan(tables, host).rules, build_plan(new, host).rules)
    assert commands is not None
    assert encode_transaction(commands) is not None  # so libnftables is not needed
    if task.is_plain:  # it is reachable before it runs, so only its DNS names change
        assert commands == []
        return
    service = tables.services[task.service_id]
    chains = {f"swl_v_{service.id}_{p.network_id}" for p in service.attachments}
    for line in to_script(commands).splitlines():
        verb, what, _, _, name, *_ = line.split()
        assert (verb, what) in {("flush", "chain"), ("add", "rule")}
        assert name in chains or name.startswith("swl_p_")


@given_few(clusters(), hosts(), clusters())
def test_removed_backends_are_exactly_the_dead_tasks_and_former_backends(tables, host, others):
    old, new = build_plan(tables, host), build_plan(replace(others, me=tables.me), host)
    assert removed_backends(old, new) == (old.live.keys() - new.live.keys()) | {
        b.address
        for frontend, backends in old.balanced.items()
        for b in backends
        if b.address not in {n.address for n in new.balanced.get(frontend, ())}
    }
    assert removed_backends(old, old) == set()


def test_a_node_without_a_number_has_an_empty_plan():
    """Records may arrive before the node's number."""
    assert (
        build_plan(ForwardingTables(networks={"net1": network(1)}), HostNetworkFacts()).links
        == LinkState()
    )


def test_invalid_and_conflicting_records_are_skipped_and_reported():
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
    plan = build_plan(tables, HostNetworkFacts())
    assert plan.problems == (
        "network net-2: overlaps network net-1",
        "network net-3: no usable subnet",
        "10.1.0.5: both a and b have it",
    )
    assert set(plan.live) == {"10.1.0.5"}


def test_a_port_claimed_by_two_services_goes_to_the_first_and_is_reported():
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
    plan = build_plan(tables, HostNetworkFacts())
    assert plan.problems == ("tcp . 80: two services have it",)
    assert plan.balanced["tcp . 80"] == (WeightedBackend("10.1.0.5", 1),)
    assert plan.rules["ip"].chains["p_tcp_80"].rules[1] == Dnat("10.1.0.5", "tcp", 8080)


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ({"devices": {}}, f"device {DEVICE} is missing"),
        ({"routes": {}}, "route 10.1.0.9/32 (task far) is missing"),
        ({"accept": frozenset()}, "accepting rule in iptables chain FORWARD is missing"),
    ],
)
def test_drift_is_reported_with_the_missing_object_and_its_task(change, name):
    task = TaskRecord(
        id="t", service_id="s", name="far", node=2, attachments=(Attachment("net1", "10.1.0.9"),)
    )
    peers = {f"p{n}": PeerRecord(id=f"p{n}", number=n, addr=f"192.0.2.{n}") for n in (1, 2)}
    tables = ForwardingTables(me=1, peers=peers, networks={"net1": network(1)}, tasks={"t": task})
    expected = build_plan(tables, HostNetworkFacts(accept_chain="DOCKER-USER"))
    actual = observed(expected)
    actual = replace(actual, links=replace(actual.links, **change))
    assert name in find_drift(expected, actual)
