"""The records of network policies, and their guards against nodes of older releases."""

import pytest
from msgspec.structs import replace
from swarmlet.control import forwarding
from swarmlet.control.network_policies import records as network_policies
from swarmlet.control.network_policies import reports as policy_reports
from swarmlet.errors import FailedPrecondition
from swarmlet.model.allowed_clients import ALLOW
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.forwarding import RefusalCount
from swarmlet.model.objects import Service
from swarmlet.model.stacks import Deployment
from swarmlet.state.commands import DeleteService, PutNetwork

from tests.fakes.deployers import shop_spec, shop_world
from tests.fakes.world import a_network, a_node, a_service

FROM, TO = "swarmlet.policy.from", "swarmlet.policy.to"


@pytest.fixture
def world():
    return shop_world()


def deploy(world, name, **labels):
    labels = {f"swarmlet.policy.{key.strip('_')}": text for key, text in labels.items()}
    world.service(Service(id=name, spec=shop_spec(name, labels=labels)))
    return world.found(name)


def test_a_short_name_means_a_service_of_the_own_stack_first(world):
    deploy(world, "shop_db", from_="api,blog_db,later,shop_later")
    deploy(world, "shop_api")
    deploy(world, "api")
    rules = forwarding.find_record(world.store, "shop_db").policy.sources
    assert [rule.name for rule in rules] == ["shop_api", "blog_db", "shop_later", "shop_later"]


def test_creating_or_removing_a_service_refreshes_the_policies_that_name_it(world):
    dependants = network_policies.PolicyDependants()
    deploy(world, "shop_db", from_="api")
    dependants.update(world.store, ["shop_db"])
    deploy(world, "api")
    assert dependants.update(world.store, ["api"]) == {"shop_db"}
    assert dependants.update(world.store, ["api"]) == set()
    world.ok(DeleteService(id="api"))
    assert dependants.update(world.store, ["api"]) == {"shop_db"}


def test_rules_that_match_nothing_get_warnings(world):
    deploy(world, "shop_api")
    spec = shop_spec("shop_db", labels={FROM: "api,db,typo"})
    first, second = network_policies.warnings(world.store, spec)
    assert "shop_api is in no overlay network" in first
    assert "shop_typo is not found" in second


def test_a_malformed_label_of_an_older_release_allows_nothing(world):
    assert network_policies.policy_of(world.store, {TO: "?"}).destinations == ()


def test_a_removed_service_keeps_its_policy_until_its_tasks_have_ended(world):
    deploy(world, "shop_db", to="none")
    world.run()
    world.ok(DeleteService(id="shop_db"))
    record = forwarding.find_record(world.store, "shop_db")
    assert record.policy.destinations == ()
    assert forwarding.topics(world.store, record) == (forwarding.TOPOLOGY,)
    world.run()
    assert forwarding.find_record(world.store, "shop_db") is None


def test_a_new_or_changed_policy_is_refused_while_a_node_is_older(world):
    old, new = (shop_spec(labels={TO: text}) for text in ("none", "internet"))
    network_policies.require_enforceable(world.store, new, old)
    world.nodes(a_node("old"))
    for before in (None, old):
        with pytest.raises(FailedPrecondition, match="host-old"):
            network_policies.require_enforceable(world.store, new, before)
    network_policies.require_enforceable(world.store, old, old)
    network_policies.require_enforceable(world.store, shop_spec(), old)


@pytest.mark.parametrize("replicas", [6, None])
def test_an_older_node_that_joins_later_runs_no_task_with_a_policy(world, replicas):
    world.nodes(a_node("old"))
    world.service(a_service(replicas=replicas, labels={TO: "none"}))
    world.run()
    assert {task.node_id for task in world.running()} == {"m1", "w1"}
    assert "host-old" in list(network_policies.notes(world.store, world.found()))[-1]


def test_service_why_names_tasks_that_a_first_policy_does_not_cover_yet(world):
    world.service(a_service())
    world.run()
    world.update(a_service(labels={TO: "none"}))
    assert "does not hold for 3 of" in next(network_policies.gaps(world.store, world.found()))
    world.run()
    assert not list(network_policies.gaps(world.store, world.found()))


def test_refusal_counts_are_reported_as_unknown_for_a_node_that_does_not_answer(world):
    service = deploy(world, "shop_db", from_="none")
    notes = policy_reports.refusal_notes(world.store, service, {"m1": []})
    assert list(notes) == ["the refusals on host-w1 are not known"]


def test_refusals_are_summed_over_nodes_and_hide_foreign_names(world, monkeypatch):
    service = deploy(world, "shop_db", from_="none")
    counts = {node: [RefusalCount("from", "blog_db", "5432", 2)] for node in ("m1", "w1")}
    (line,) = policy_reports.refusal_notes(world.store, service, counts)
    assert line == "refused 4 incoming attempts: blog_db at 5432 (4)"
    monkeypatch.setattr(policy_reports, "is_hidden_from", lambda *_: True)
    (line,) = policy_reports.refusal_notes(world.store, service, counts)
    assert "blog" not in line


@pytest.mark.parametrize("state", [DeploymentState.APPLYING, DeploymentState.FAILED])
def test_a_service_that_the_deployment_will_create_gets_no_warning(world, monkeypatch, state):
    deployment = Deployment(id="d", state=state, services=("shop_api", "shop_web"))
    monkeypatch.setattr(network_policies, "latest", lambda *_: deployment)
    text = " ".join(network_policies.warnings(world.store, shop_spec(labels={TO: "api,typo"})))
    assert "shop_typo" in text
    assert ("shop_api" in text) == (state is DeploymentState.FAILED)


def test_a_written_policy_warns_of_older_nodes(world):
    world.nodes(a_node("old"))
    (line,) = network_policies.warnings(world.store, shop_spec(labels={TO: "none"}))
    assert "(host-old) enforce no policy" in line
    assert not list(network_policies.warnings(world.store, shop_spec()))


@pytest.mark.parametrize(("rule", "allowed"), [("shop_web:80", True), ("shop_web:8080", False)])
def test_network_why_follows_a_published_port_to_its_service(world, rule, allowed):
    client = deploy(world, "shop_web", host="closed")
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
    spec = shop_spec("shop_db", labels={FROM: rule}, EndpointSpec=ports)
    world.service(Service(id="shop_db", spec=spec))
    node = world.store.node("w1")
    address = node.description.data_addr or node.status.addr

    def explain(visible, port):
        return policy_reports.explain(world.store, visible, client, address, ("tcp", port))

    assert explain(world.store, 8080).allowed == allowed
    assert "shop_db's port 80" in explain(world.store, 8080).reasons[0]
    assert not explain(world.store, 8081).allowed
    hidden = explain(shop_world().store, 8080)
    assert hidden.allowed == allowed
    assert "shop_db" not in str(hidden)


def _end(world, name, network, labels=None, **fields):
    spec = shop_spec(name, labels=labels, template={"Networks": [{"Target": network}]}, **fields)
    world.service(Service(id=name, spec=spec))
    return world.found(name)


@pytest.mark.parametrize(
    ("source", "target", "port", "allowed"),
    [
        ("192.0.2.9", "db", 80, True),
        ("192.0.2.9", "db", 81, False),  # not published
        ("198.51.100.9", "db", 80, False),  # not among the port's allowed clients
        ("192.0.2.9", "host", 81, True),
        ("host", "db", 81, True),
        ("dark", "host", 81, False),
        ("none", "192.0.2.9", 80, False),
        ("none", "db", 80, False),
        ("nodes", "none", 80, False),
    ],
)
def test_network_why_considers_published_ports_and_host_none_and_internal_networks(
    world, source, target, port, allowed
):
    inner = a_network("inner")
    world.ok(PutNetwork(network=replace(inner, spec=replace(inner.spec, internal=True))))
    world.ok(PutNetwork(network=a_network("outer")))
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
    labels = {FROM: "outside:80-81" if source != "host" else "none", ALLOW.name: "192.0.2.0/24"}
    ends = {name: _end(world, name, name) for name in ("host", "none")}
    ends["dark"] = _end(world, "dark", "inner")
    ends["db"] = _end(world, "db", "outer", labels, EndpointSpec=ports)
    pair = (ends.get(end, end) for end in (source, target))
    assert policy_reports.explain(world.store, world.store, *pair, ("tcp", port)).allowed == allowed


def test_service_why_of_a_sidecar_shows_the_policy_of_its_main_service(world):
    deploy(world, "shop_db", to="none")
    spec = shop_spec("shop_side", labels={"swarmlet.sidecar.of": "shop_db"})
    world.service(Service(id="side", spec=spec))
    assert list(network_policies.notes(world.store, world.found("side"))) == ["destinations: none"]


def test_service_why_names_a_stored_policy_that_cannot_hold(world):
    service = _end(world, "shop_db", "host", {TO: "none"})
    assert (
        "cannot hold in the network host" in list(network_policies.notes(world.store, service))[-1]
    )
