"""The check of traffic, with fake machines: what it tries, and what it makes of the answers."""

import socket
import threading
from unittest.mock import Mock

import pytest
from swarmlet.cli.diagnostics import ChecksFailed
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines import rolling_upgrade
from swarmlet.cli.machines.core import traffic
from swarmlet.cli.machines.core.facts import NodeFacts
from swarmlet.cli.machines.core.plan import ClusterNode
from swarmlet.cli.machines.remote import traffic as remote
from swarmlet.cli.machines.traffic import TrafficCheck
from swarmlet.host.core.network_checks import CheckTarget

from tests.fakes import swarm
from tests.unit.host.core.test_network_checks import peer, report


def _routes(nodes, with_task):
    return {path.entry.id + path.target.id for path in traffic.choose_paths(nodes, with_task)}


def test_two_workers_behind_nat_are_not_expected_to_reach_each_other():
    nodes = [ClusterNode(name, name, is_behind_nat=name != "a") for name in "abc"]
    assert _routes(nodes, "abc") == {"aa", "ab", "ac", "ba", "bb", "ca", "cc"}


def test_each_node_of_a_large_cluster_is_an_entry_and_a_target_of_a_few_others():
    nodes = [ClusterNode(str(number), "") for number in range(100)]
    paths = traffic.choose_paths(nodes, {node.id for node in nodes})
    across = [path for path in paths if path.entry != path.target]
    assert {path.entry for path in across} == {path.target for path in across} == set(nodes)
    assert len(paths) == 800


@pytest.mark.parametrize(("answer", "failure"), [(b"b", ""), (b"c", "wrong answer")])
def test_only_the_whole_answer_of_the_right_task_counts(monkeypatch, answer, failure):
    monkeypatch.setattr(remote, "_HOST_ADDRESS", "127.0.0.1")
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]

        def serve():
            with server.accept()[0] as client:
                client.sendall(answer * remote._REPEATS)

        threading.Thread(target=serve).start()
        assert remote._fetch(port, "b") == failure
    assert remote._fetch(port, "b") == "connection refused"


class Cluster:
    """The manager ``a`` and the workers ``b`` and ``c``. Tests set what is broken."""

    def __init__(self, app):
        self.app = app
        app.warn, app.note = Mock(), Mock()
        self.nodes = {name: ClusterNode(name, name) for name in "abc"}
        self.services, self.visited, self.cleaned = {}, set(), []
        self.lost, self.unpinged, self.statuses, self.reports = set(), set(), {}, {}
        self.refusing = set()

    def machine(self, name):
        def request(operation, tasks=(), **_):
            if (name, operation) in self.refusing:
                raise CliError(f"{name}: refused")
            if operation == "clean_up":
                self.cleaned.append(name)
            self.visited |= {name + target for _, target in tasks}
            answers = ["timed out" if name + target in self.lost else "" for _, target in tasks]
            return answers if tasks else {}

        def call_api(method, path, body=None):
            if method == "POST":
                self.services[body["Name"][-1]] = body
            elif method == "DELETE":
                del self.services[path[-1]]
            else:
                return self._get(name, path)
            return None

        facts = NodeFacts(node_id=name, is_manager=name == "a")
        return Mock(node=facts, request=request, call_api=call_api)

    def _get(self, name, path):
        if path == "/services":
            taken = {"Ports": [{"PublishedPort": 61001}]}
            return [{"ID": "web", "Spec": {"Name": "web"}, "Endpoint": taken}]
        if path.startswith("/tasks"):
            running = {"State": "running"}
            return [
                {"ID": node, "NodeID": node, "Status": self.statuses.get(node, running)}
                for node in self.services
            ]
        others = (other for other in "abc" if other != name)
        peers = [
            peer(CheckTarget(o, ""), overlay="none" if name + o in self.unpinged else "well")
            for o in others
        ]
        return report(*peers) | self.reports.get(name, {})

    def check(self, names):
        return TrafficCheck(self.app, list(map(self.machine, names)), [*self.nodes.values()]).run()

    @property
    def warnings(self):
        return " ".join(call.args[0] for call in self.app.warn.call_args_list)


@pytest.fixture
def cluster(cli):
    return Cluster(cli.app())


def test_clients_come_in_through_every_machine_on_ports_that_no_service_has(cluster):
    assert cluster.check("ba")
    assert cluster.visited == {"aa", "ab", "ba", "bb"}
    ports = [spec["EndpointSpec"]["Ports"][0] for spec in cluster.services.values()]
    assert {port["PublishedPort"] for port in ports} == {61002, 61003}
    assert (sorted(cluster.cleaned), cluster.warnings) == (["a", "b"], "")


def test_a_drained_node_gets_no_task_and_is_still_an_entry(cluster):
    cluster.nodes["a"] = cluster.nodes["a"]._replace(is_active=False)
    assert cluster.check("ab")
    assert cluster.visited == {"ab", "bb"}


def test_a_lost_connection_is_named_with_what_the_doctor_finds(cluster):
    cluster.lost = {"ab"}
    cluster.reports["b"] = {"Differences": ["the map entries differs"]}
    with pytest.raises(ChecksFailed, match=r"through a to a task on b \(timed out\)$") as raised:
        cluster.check("ab")
    assert raised.value.why == "b: the map entries differs"
    assert sorted(cluster.cleaned) == ["a", "b"]


@pytest.mark.parametrize("is_up", [True, False])
def test_a_closed_port_to_a_node_without_a_login_fails_unless_that_node_is_down(cluster, is_up):
    cluster.unpinged = {"bc"}
    cluster.nodes["c"] = cluster.nodes["c"]._replace(is_ready=is_up)
    if not is_up:
        assert cluster.check("ab")
        return
    with pytest.raises(ChecksFailed, match="packets do not pass") as raised:
        cluster.check("ab")
    assert "b <-> c" in raised.value.why
    assert "allow udp 4789" in raised.value.advice


@pytest.mark.parametrize(
    ("names", "refusing", "gap"),
    [
        ("b", None, "needs an ssh login to a manager"),
        ("a", None, "needs an ssh login to a second node"),
        ("ab", ("a", "prepare_task"), "a: refused"),
        ("ab", ("b", "prepare_task"), "b: refused"),
        ("ab", ("b", "visit"), "b: refused"),
    ],
)
def test_what_cannot_be_checked_is_a_warning_and_no_success(cluster, names, refusing, gap):
    cluster.refusing = {refusing}
    assert not cluster.check(names)
    assert gap in cluster.warnings


@pytest.mark.parametrize(
    ("status", "reason"),
    [({"State": "failed", "Err": "denied"}, "denied"), ({"State": "preparing"}, "it needed over")],
)
def test_a_task_that_does_not_start_is_removed_and_fails_only_a_broken_node(
    cluster, status, reason
):
    cluster.statuses["b"] = status
    assert not cluster.check("ab")
    assert f"did not start on b: {reason}" in cluster.warnings
    assert list(cluster.services) == ["a"]
    cluster.reports["b"] = {"Engine": "the engine's rules are missing"}
    with pytest.raises(ChecksFailed, match="does not start") as raised:
        cluster.check("ab")
    assert "systemctl restart docker" in raised.value.advice


def test_lost_traffic_after_an_upgrade_is_a_warning(cluster, api):
    api.on("GET /nodes", [swarm.node(name) | {"ID": name} for name in "abc"])
    cluster.lost = {"ab"}
    rolling_upgrade._warn_of_lost_traffic(cluster.app, [cluster.machine(name) for name in "ab"])
    assert "no answer through a to a task on b" in cluster.warnings
