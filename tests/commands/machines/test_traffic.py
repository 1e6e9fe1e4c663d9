"""The check of traffic that ends ``setup``: what it tries, and what it makes of the answers."""

import pytest
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines import setup, traffic
from swarmlet.cli.machines.core.traffic import LABEL
from swarmlet.client.api import Client
from swarmlet.net.plan.constants import DEVICE

from tests.commands.outages import take_down
from tests.commands.polls import polls_each_second  # noqa: F401 - a fixture
from tests.commands.service.helpers import create

UNCHECKED = "It was not checked that clients reach published ports"


class Clients:
    """Stands in for the remote program's clients. A path is an entry and a target, as "n1 n2"."""

    def __init__(self, cluster, logins):
        self.cluster = cluster
        self.logins = logins
        self.images = dict.fromkeys(cluster.machines, "serves:1")
        self.lost = set()
        #: The machine and the operation that fails there.
        self.refusal = None
        self.visited = set()
        self.cleaned = []
        #: The published ports of the temporary services, just before the machines cleaned up.
        self.ports = []
        logins.operations.update(
            prepare_task=self._prepare_task, visit=self._visit, clean_up=self._clean_up
        )

    def check(self, *names):
        """On machines that are nodes already, ``setup`` only checks."""
        return self.logins.run("setup", *names)

    def _begin(self, machine, operation):
        if self.refusal == (machine.name, operation):
            raise CliError(f"{machine}: refused")

    def _prepare_task(self, machine, **_):
        self._begin(machine, "prepare_task")
        return {"Image": self.images[machine.name]}

    def _visit(self, machine, tasks, **_):
        self._begin(machine, "visit")
        running = {m.node_id: m for m in self.cluster.machines.values() if m.engine.running()}
        paths = [f"{machine} {running[node_id]}" for _, node_id in tasks]
        self.visited.update(paths)
        return ["timed out" if path in self.lost else "" for path in paths]

    def _clean_up(self, machine):
        self.cleaned.append(machine.name)
        if machine.manager:
            services = [s for s in self.cluster.get("/services") if LABEL in s["Spec"]["Labels"]]
            self.ports = sorted(s["Endpoint"]["Ports"][0]["PublishedPort"] for s in services)
            for service in services:
                self.cluster.delete(f"/services/{service['ID']}")


@pytest.fixture
def make_clients(make_logins, monkeypatch):
    def make(workers):
        cluster, logins = make_logins(workers=workers)
        monkeypatch.setattr(setup, "Client", lambda _ssh: Client(cluster.machines["n1"].socket))
        return Clients(cluster, logins)

    monkeypatch.setattr(traffic, "_ANSWER_WITHIN", 2)
    monkeypatch.setattr(traffic, "_START_WITHIN", 8)
    return make


@pytest.fixture
def clients(make_clients):
    return make_clients(workers=1)


def test_the_traffic_check_connects_through_every_machine_on_unused_ports(clients):
    create(clients.cluster, "--replicas 0 -p 61001:80")
    result = clients.check("n2", "n1")
    assert (result.status, "not checked" in result.err) == (0, False)
    assert clients.visited == {"n1 n1", "n1 n2", "n2 n1", "n2 n2"}
    assert (clients.ports, sorted(clients.cleaned)) == ([61002, 61003], ["n1", "n2"])


def test_one_manager_removes_the_test_services_before_the_others_clean_up(clients, monkeypatch):
    """Two managers that remove the same service would leave a failure in the audit log."""
    rounds = []

    def try_each(machines, step, real=traffic.try_each):
        before = len(clients.cleaned)
        errors = real(machines, step)
        rounds.append(clients.cleaned[before:])
        return errors

    monkeypatch.setattr(traffic, "try_each", try_each)
    clients.check("n2", "n1")
    assert list(filter(None, rounds)) == [["n1"], ["n2"]]


def test_a_drained_node_gets_no_test_task_but_clients_still_connect_through_it(clients):
    clients.cluster.ok("node", "drain", "n1")
    result = clients.check("n1", "n2")
    assert (result.status, "not checked" in result.err) == (0, False)
    assert clients.visited == {"n1 n2", "n2 n2"}


def test_a_failed_connection_is_reported_with_the_findings_of_network_doctor(clients):
    clients.lost = {"n1 n2"}
    clients.cluster.machines["n2"].host.drift.append("the map entries differs")
    result = clients.check("n1", "n2")
    assert (result.status, sorted(clients.cleaned)) == (1, ["n1", "n2"])
    assert "no answer through n1 to a task on n2 (timed out)\n" in result.err
    assert "why:  n2: the map entries differs\n" in result.err


def test_the_traffic_check_fails_on_a_blocked_port_of_a_third_node_unless_that_was_down(
    make_clients,
):
    def boot():
        """Daemons ping no node that is down, so it matters only if it returns meanwhile."""
        clients.cluster.machines["n3"].power_on()
        clients.cluster.until(lambda: not clients.cluster.world.view.down_nodes())

    clients = make_clients(workers=2)
    clients.cluster.machines["n3"].host.blocked_devices.add(DEVICE)
    result = clients.check("n1", "n2")
    for text in ("error: packets do not pass", "n2 <-> n3", "allow udp 4789"):
        assert text in result.err
    take_down(clients.cluster, "n3")
    clients.logins.before["/services/create n1"] = boot
    result = clients.check("n1", "n2")
    assert (result.status, UNCHECKED in result.err) == (0, False)


def test_traffic_that_cannot_be_checked_gets_a_warning_and_is_not_reported_as_working(clients):
    for names, clients.refusal, gap in [
        ("n1", None, "needs an ssh login to a second node"),
        ("n1 n2", ("n1", "prepare_task"), "n1: refused"),
        ("n1 n2", ("n2", "prepare_task"), "n2: refused"),
        ("n1 n2", ("n2", "visit"), "n2: refused"),
    ]:
        result = clients.check(*names.split())
        assert (result.status, UNCHECKED in result.err) == (0, True)
        assert gap in result.err


@pytest.mark.parametrize(
    ("image", "reason"), [("unstartable:1", "no such file"), ("far.test/app:1", "it needed over")]
)
def test_a_test_task_that_does_not_start_fails_the_check_only_if_its_node_is_broken(
    clients, image, reason
):
    cluster = clients.cluster
    cluster.add_images("unstartable:1")
    cluster.world.registry.delays["far.test"] = 1000
    clients.images["n2"] = image
    result = clients.check("n1", "n2")
    assert (result.status, UNCHECKED in result.err, len(clients.ports)) == (0, True, 1)
    assert reason in result.err.partition("did not start on n2: ")[2]
    cluster.machines["n2"].membership.agent.networking._forwarder.engine_rules_gone = True
    result = clients.check("n1", "n2")
    assert "error: a task with a published port does not start" in result.err
    assert "systemctl restart docker" in result.err


@pytest.mark.parametrize(
    ("options", "warning"),
    [([], "no answer through n1 to a task on n2"), (["--skip=n1"], "an ssh login to a manager")],
)
def test_lost_or_unchecked_traffic_after_an_upgrade_is_a_warning(clients, options, warning):
    clients.logins.installations["n2"].update(version="0.2.0", is_current=False)
    clients.lost = {"n1 n2"}
    result = clients.logins.run("upgrade", *options)
    assert result.status == 0
    assert warning in result.err
