"""``status``, ``service why``, ``route ls`` and ``doctor`` show the manager's list of problems."""

import json
import re
from urllib.parse import urlencode

import pytest
from swarmlet.host import listeners
from swarmlet.model.listeners import Listener

from tests.commands.outages import lose_quorum, recover_on_n2, restart_daemon, take_down
from tests.sim.cluster.keeper import BACKUPS, COPIES, writer_spec
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.users import service_spec

ROUTE = {"swarmlet.http.hosts": "a.test", "swarmlet.http.port": "80", "swarmlet.http.tls": "off"}


def until_listed(cluster, ident):
    """Wait for the problem whose ID begins so, and return it."""
    for _ in range(60):
        for problem in cluster.get("/swarmlet/problems"):
            if problem["ID"].startswith(ident):
                return problem
        cluster.sleep(5)
    raise AssertionError(cluster.get("/swarmlet/problems"))


def without_ages(text):
    return re.sub(r" \(began .*\)", "", text).splitlines()


@pytest.fixture
def outage(make_cluster):
    """The routed service web is down with its node n2."""
    cluster = make_cluster(workers=1)
    cluster.world.sites.dns["a.test"] = ("192.0.2.11",)
    pinned = {"Placement": {"Constraints": ["node.hostname==n2"]}}
    cluster.create(service_spec("web", "serves:1", template=pinned, Labels=ROUTE))
    cluster.ok("status", "--accept=no-backup", "--accept=no-receiver")
    take_down(cluster, "n2")
    until_listed(cluster, "service-unhealthy/web")
    return cluster


def test_status_prints_one_line_if_there_is_no_problem(cli):
    cli("status", "--accept=no-backup", "--accept=no-receiver")
    assert cli("status") == (0, "No problems.\n", "")
    assert cli("status", "--format", "json") == (0, "", "")


def test_status_prints_each_problem_with_its_reason_cause_and_next_command(outage):
    web, node = outage.get("/swarmlet/problems")
    done = outage.run("status")
    assert (done.status, done.err) == (9, "")
    assert without_ages(done.out) == [
        "2 problems",
        f"outage: {web['Title']}",
        f"  why:  {web['Reason']}",
        "  from: node n2 is down",
        "  next: swarmlet service why web",
        "degraded: node n2 is down",
        f"  why:  {node['Reason']}",
        f"  next: {node['Advice']}",
    ]


def test_status_prints_the_entries_or_their_ids_for_programs(outage):
    listed = outage.get("/swarmlet/problems")
    done = outage.run("status", "--format", "json")
    assert (done.status, [*map(json.loads, done.out.splitlines())]) == (9, listed)
    assert outage.run("-q", "status").out.split() == [problem["ID"] for problem in listed]


def test_a_second_outage_is_listed_before_the_lesser_problems_of_the_first(outage):
    outage.post("/services/create", service_spec("worker", "crashes:1"))
    outage.create(writer_spec("db", "data", COPIES))
    until_listed(outage, "service-unhealthy/worker")
    until_listed(outage, "volume-unprotected")
    severities = re.findall(r"^(\w+):", outage.run("status").out, re.MULTILINE)
    assert severities == ["outage", "outage", "degraded", "warning"]
    assert severities != [problem["Severity"] for problem in outage.get("/swarmlet/problems")]


def test_status_warns_and_fails_without_a_quorum(make_cluster):
    cluster = make_cluster(managers=2)
    lose_quorum(cluster)
    done = cluster.run("status")
    assert done.status == 5
    assert "No problems" not in done.out
    assert "may be old or incomplete: the swarm has no leader" in done.err


def test_status_fails_on_a_worker_and_on_a_locked_manager(make_cluster):
    cluster = make_cluster(workers=1)
    assert cluster.run("status", on="n2")[:2] == (6, "")
    cluster.ok("update", "--autolock")
    cluster.sleep(1)
    restart_daemon(cluster)
    assert cluster.run("status")[:2] == (6, "")


def test_status_names_stopped_services_and_counts_them_as_no_problem(cluster, cli):
    for name in ("web", "db"):
        cluster.create(service_spec(name, "serves:1"))
    cluster.ok("stop", "web")
    assert cli("status")[:2] == (0, "No problems.\nStopped on purpose: web (swarmlet start NAME)\n")
    assert "on purpose" in cli("service", "why", "web").out


def test_why_shows_only_the_problems_of_its_own_service(outage):
    outage.create(service_spec("other", "serves:1"))
    output = outage.run("service", "why", "web").out
    assert output.startswith("outage: ")
    assert "runs as asked" not in output
    assert "swarmlet service why web" not in output
    assert outage.run("service", "why", "other").out.startswith("other runs as asked")


def test_why_shows_the_problems_of_a_sidecar(cluster, cli):
    cluster.create(service_spec("web", "serves:1"))
    sidecar = service_spec("pool", "crashes:1", Labels={"swarmlet.sidecar.of": "web"})
    cluster.post("/services/create", sidecar)
    problem = until_listed(cluster, "service-unhealthy/pool")
    output = cli("service", "why", "web").out
    assert problem["Title"] in output
    assert "runs as asked" not in output


def test_why_does_not_repeat_the_reason_of_a_problem_as_a_note(cluster, cli):
    cluster.create(writer_spec("db", "data", BACKUPS | ROUTE, replicas=0))  # without its secret
    reason = until_listed(cluster, "volume-unprotected")["Reason"]
    output = cli("service", "why", "db").out
    [read] = cluster.sent("GET /services/db")
    health = cluster.get(f"{read.path}?{urlencode(read.query)}")["Health"]
    notes = [note["Message"] for note in health["Notes"]]
    assert {note in reason for note in notes} == {True, False}
    assert {output.count(note) for note in notes} == {1}


def test_why_does_not_say_that_a_recovery_has_stopped_a_service_on_purpose(make_cluster):
    cluster = make_cluster(spare=1)
    cluster.create(writer_spec("db", "data", {}))
    recover_on_n2(cluster)
    reason = until_listed(cluster, "recovery-unfinished/db")["Reason"]
    output = cluster.run("service", "why", "db", on="n2").out
    assert (reason in output, "on purpose" in output) == (True, False)


def test_service_is_not_said_to_run_as_asked_if_the_list_is_unknown(cluster, cli):
    cluster.create(service_spec("web", "serves:1"))
    cluster.script("GET /swarmlet/problems", (503, {"message": "not now", "code": "unavailable"}))
    done = cli("service", "why", "web")
    assert "runs as asked" not in done.out
    assert "not everything was checked: not now" in done.err


def test_route_list_shows_the_problems_of_its_services(outage):
    web = until_listed(outage, "service-unhealthy/web")
    assert outage.run("route", "ls").err == f"warning: {web['Title']}; {web['Reason']}\n"
    assert json.loads(outage.run("route", "ls", "--format", "json").out)["Problems"] == web["Title"]


def test_doctor_has_a_line_for_each_problem_and_passes_no_route_that_has_one(outage):
    outage.create(writer_spec("db", "data", COPIES))
    until_listed(outage, "volume-unprotected")
    done = outage.run("doctor", "--format", "{{.Where}} {{.Check}} {{.Result}}")
    lines = [line for line in done.out.splitlines() if line.startswith("cluster")]
    assert [line for line in lines if "risks" not in line] == [
        "cluster problems problem",
        "cluster problems problem",
        "cluster volumes warning",
    ]
    assert done.status == 1
    assert "the cluster's 3 problems" in done.err
    outage.ok("doctor", "--only", "kernel")


@pytest.fixture
def taken_port(cluster):
    """The problem of a service at whose published port a program of the host listens."""
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": number} for number in (22, 8080)]}
    cluster.create(service_spec("web", "serves:1", EndpointSpec=ports))
    with replaced([(listeners, "list_listeners", lambda: [Listener("tcp", 22, "sshd")])]):
        yield until_listed(cluster, "port-taken")


@pytest.fixture
def differing_volume(cluster):
    """The problem of a service whose volume exists without the options that it names."""
    cluster.machines["n1"].engine.create_volume("data", {})
    options = {"DriverConfig": {"Name": "local", "Options": {"type": "tmpfs", "device": "tmpfs"}}}
    mount = {"Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": options}
    cluster.create(service_spec("web", "serves:1", container={"Mounts": [mount]}))
    return until_listed(cluster, "volume-differs")


@pytest.mark.parametrize(
    ("check", "trouble"), [("published-ports", "taken_port"), ("volumes", "differing_volume")]
)
def test_doctor_shows_a_listed_problem_under_its_check(cli, request, check, trouble):
    problem = request.getfixturevalue(trouble)
    finding = json.loads(cli("doctor", "--only", check, "--format", "json").out)
    assert finding["Detail"] == f"{problem['Title']}; {problem['Reason']}"
    assert finding["Fix"] == problem["Advice"]


def test_the_advice_for_a_taken_port_gives_it_back(cluster, taken_port):
    command = taken_port["Advice"].removeprefix("to give it back: swarmlet ").partition(";")[0]
    cluster.ok(*command.split())
    ports = cluster.get("/services/web")["Endpoint"]["Ports"]
    assert [port["PublishedPort"] for port in ports] == [8080]


def test_status_fetches_only_the_stopped_services(cluster):
    for name in ("web", "db"):
        cluster.create(service_spec(name, "serves:1"))
    cluster.ok("stop", "web")
    cluster.ok("status")
    listed = cluster.get(f"/services?{urlencode(cluster.sent('GET /services')[-1].query)}")
    assert [service["Spec"]["Name"] for service in listed] == ["web"]


def test_status_names_only_the_stopped_services_if_an_older_manager_lists_all(cluster):
    for name in ("web", "db"):
        cluster.create(service_spec(name, "serves:1"))
    cluster.ok("stop", "web")
    cluster.script("GET /services", (200, cluster.get("/services?status=true")))
    assert "Stopped on purpose: web (" in cluster.ok("status").out
