"""Sharding does not change how a service is balanced, and a change affects one shard."""

import re
from collections import Counter
from fractions import Fraction
from unittest import mock

import pytest
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.model.forwarding import Reachability
from swarmlet.net.plan import shards
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.links import diff_links
from swarmlet.net.plan.nft_messages import encode_transaction
from swarmlet.net.plan.planner import build_plan, removed_backends
from swarmlet.net.plan.report import plan_to_json
from swarmlet.net.plan.ruleset import diff_tables, to_script

from tests.examples import given_few
from tests.unit.net.clusters import clusters, hosts, large_service, replicas
from tests.unit.net.kernel_model import apply_changes
from tests.unit.net.plan.test_planner import with_a_change

HOST = HostNetworkFacts()


def tiny_shards():
    return mock.patch.object(shards, "SHARD_SIZE", 2)


@st.composite
def crowded(draw):
    """A cluster whose first service has more tasks, among them canaries, and may be on demand."""
    tables = draw(clusters().filter(lambda tables: tables.services))
    service = replace(
        tables.services["s0"],
        sticky=False,
        on_demand=draw(st.booleans()),
        canary_share=draw(st.sampled_from([0, 10, 100])),
    )
    more = replicas(draw(st.integers(0, 9)), [peer.number for peer in tables.peers.values()])
    kinds = st.sampled_from([{}, {"serving": False}, {"weight": 0, "canary_weight": 3}])
    tasks = {key: replace(task, **draw(kinds)) for key, task in more.items()}
    return replace(tables, services=tables.services | {"s0": service}, tasks=tables.tasks | tasks)


def outcomes(chains, name):
    """The probability of each path through a chain, as the rules on that path."""
    *before, last = map(str, chains[name].rules or ("",))
    if before and "map {" in before[-1]:
        assert last == "drop"  # for a packet that finds the map empty
        last = before.pop()
    else:
        assert "map {" not in last
    choice = re.fullmatch(r"(.*)numgen random mod (\d+) v?map { (.*) }", last)
    if choice is None:
        return {(*before, last): 1}
    chances = Counter()
    for first, end, target in re.findall(r"(\d+)(?:-(\d+))? : ([^,]+)", choice[3]):
        chance = Fraction(int(end or first) - int(first) + 1, int(choice[2]))
        if target.startswith("goto "):
            for path, share in outcomes(chains, target.removeprefix("goto ")).items():
                chances[*before, *path] += chance * share
        else:
            chances[*before, choice[1].replace("ip to", "to") + target.replace(" . ", ":")] += (
                chance
            )
    return chances


@given_few(crowded(), hosts())
def test_sharding_changes_only_the_chains_and_keeps_each_backends_probability(tables, host):
    # Only a service without shards falls back to tasks on suspect nodes.
    suspects = (p for p in tables.peers.values() if p.reach is Reachability.SUSPECT)
    lost = {p.id: replace(p, reach=Reachability.LOST) for p in suspects}
    tables = replace(tables, peers=tables.peers | lost)
    whole = build_plan(tables, host)
    with tiny_shards():
        sharded = build_plan(tables, host)
    assert (sharded.links, sharded.problems) == (whole.links, whole.problems)
    assert sharded.rules["ip"].sets == whole.rules["ip"].sets
    for part in (lambda p: p.metered, lambda p: p.frontends.held, lambda p: p.encrypted_nodes):
        assert part(sharded.parts.whole) == part(whole.parts.whole)
    for frontend, backends in whole.balanced.items():
        assert {b.address for b in sharded.balanced[frontend]} == {b.address for b in backends}
    for name in whole.parts.whole.frontends.chains:
        expected = outcomes(whole.rules["ip"].chains, name)
        assert outcomes(sharded.rules["ip"].chains, name) == pytest.approx(expected, abs=1e-6)


def with_any_change(state, first, data):
    match data.draw(st.sampled_from(["record", "record", "move", "reach", "network"])):
        case "move" if state.tasks:
            task = state.tasks[data.draw(st.sampled_from(sorted(state.tasks)))]
            node = data.draw(st.sampled_from([peer.number for peer in state.peers.values()]))
            return replace(state, tasks=state.tasks | {task.id: replace(task, node=node)})
        case "reach":
            peer = state.peers[data.draw(st.sampled_from(sorted(state.peers)))]
            reach = data.draw(st.sampled_from(Reachability))
            return replace(state, peers=state.peers | {peer.id: replace(peer, reach=reach)})
        case "network":
            network = first.networks[data.draw(st.sampled_from(sorted(first.networks)))]
            others = {key: n for key, n in state.networks.items() if key != network.id}
            back = {} if network.id in state.networks else {network.id: network}
            return replace(state, networks=others | back)
        case _:
            return with_a_change(state, first, data)


@given_few(crowded(), hosts(), st.data())
def test_incremental_plans_of_a_sharded_service_equal_plans_from_scratch(tables, host, data):
    """Also when the number of shards changes."""
    with tiny_shards():
        state, plan = tables, build_plan(tables, host)
        for _ in range(data.draw(st.integers(2, 8))):
            state = with_any_change(state, tables, data)
            old, plan = plan, build_plan(state, host, plan)
            from_scratch = build_plan(state, host)
            assert plan == from_scratch
            assert (
                apply_changes(old.links, diff_links(old.links, plan.links)).routes
                == from_scratch.links.routes
            )
            assert removed_backends(old, plan) == removed_backends(old, from_scratch)


@pytest.mark.parametrize("change", ["stops serving", "is gone", "loses its node"])
def test_a_changed_task_replans_only_its_own_shard(change):
    tables = large_service(2000, nodes=16)
    task, tasks, peers = tables.tasks["r2"], dict(tables.tasks), dict(tables.peers)
    if change == "stops serving":
        tasks["r2"] = replace(task, serving=False)
    elif change == "is gone":
        del tasks["r2"]
    else:
        peers["p3"] = replace(peers["p3"], reach=Reachability.LOST)
    old = build_plan(tables, HOST)
    new = build_plan(replace(tables, tasks=tasks, peers=peers), HOST, old)
    pairs = zip(old.parts.each["s0"].shards, new.parts.each["s0"].shards, strict=True)
    assert [number for number, (a, b) in enumerate(pairs) if a is not b] == [task.node]
    commands = diff_tables(old.rules, new.rules)
    assert set(re.findall(r"flush chain ip swarmlet swl_(\w+)", to_script(commands))) == {
        *("v_s0_net1", "v_s0_net1_s3"),
        *("p_tcp_8000", "p_tcp_8000_s3"),
    }
    assert encode_transaction(commands) is not None
    assert plan_to_json(new) == plan_to_json(build_plan(new.tables, HOST))


def test_a_sticky_service_has_no_shards():
    """A client must get the same backend on nodes of every version."""
    service = large_service(0, nodes=1).services["s0"]
    assert shards.shard_count(service, 50_000) == shards.MAX_SHARDS
    assert shards.shard_count(replace(service, sticky=True), 50_000) == 0
