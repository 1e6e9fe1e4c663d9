"""``status`` and ``doctor`` show risks without an alarm, and ``status`` accepts them."""

import json

from swarmlet.model.access.roles import Caller, ClientRole

from tests.commands.outages import lose_quorum, take_down
from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.users import service_spec

LABEL = "swarmlet.accepted-risks"

NO_BACKUP = "the cluster's secrets and stacks have no backup, and would be lost with n1"


def add_database(cluster):
    cluster.create(writer_spec("shop_db", "data", {"com.docker.stack.namespace": "shop"}))
    cluster.sleep(3)


def labels_of(cluster):
    return cluster.get("/swarm")["Spec"]["Labels"]


def test_risks_change_neither_stdout_nor_the_exit_status(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.create(service_spec("web", "serves:1", 0))
    cluster.ok("status", "--accept", "no-receiver")
    line = (
        f"risk: {NO_BACKUP}; fix: swarmlet backup enable PLACE; "
        "or: swarmlet status --accept no-backup\n"
    )
    assert cluster.run("status") == (0, "No problems.\n", line)
    assert cluster.run("status", "--format", "json") == (0, "", "")
    assert cluster.run("-q", "status") == (0, "", "")
    take_down(cluster, "n2")
    done = cluster.run("status")
    assert (done.status, done.out.splitlines()[0], done.err) == (9, "1 problem", line)
    assert "risk" not in done.out


def test_status_shows_at_most_three_risks_and_names_the_command_for_the_rest(cluster, cli):
    add_database(cluster)
    folder = {"Type": "bind", "Source": "/srv/files", "Target": "/files"}
    cluster.create(service_spec("web", "serves:1", container={"Mounts": [folder]}))
    titles = [risk["Title"] for risk in cluster.get("/swarmlet/risks")]
    lines = cli("status").err.splitlines()
    assert [line.partition("; fix:")[0] for line in lines] == [f"risk: {t}" for t in titles[:3]]
    assert lines[2].endswith("; 1 more in: swarmlet doctor --only risks")
    cluster.ok("status", "--accept", "no-backup")
    assert cli("status").err.endswith("--accept unmanaged-data\n")


def test_a_caller_who_may_not_accept_risks_gets_no_advice_to_accept_them(cluster, cli):
    add_database(cluster)
    done = cli("status", caller=Caller(role=ClientRole.DEPLOYER, name="ci", stacks=("shop",)))
    assert "on one disk only" in done.err
    assert "; or:" not in done.err


def test_status_warns_but_succeeds_if_the_risks_cannot_be_fetched(cluster, cli):
    cluster.script("GET /swarmlet/risks", (503, {"message": "not now", "code": "unavailable"}))
    assert cli("status") == (0, "No problems.\n", "warning: the risks were not checked: not now\n")
    older = {"Components": [{"Name": "swarmlet", "Version": "0.4.0"}]}
    cluster.script("GET /version", (200, older))
    assert cli("status") == (0, "No problems.\n", "")


def test_status_shows_no_risks_while_the_quorum_is_lost(make_cluster):
    cluster = make_cluster(managers=2)
    cluster.create(service_spec("web", "serves:1"))
    assert "risk" in cluster.run("status").err
    lose_quorum(cluster)
    assert "risk" not in cluster.run("status").err


def test_accepting_a_risk_keeps_a_concurrent_acceptance_and_can_be_undone(cluster):
    def accept_first(_command, request):
        if request.method == "POST" and LABEL not in labels_of(cluster):
            swarm = cluster.get("/swarm")
            swarm["Spec"]["Labels"] |= {LABEL: "of-the-future", "other": "kept"}
            cluster.post(f"/swarm/update?version={swarm['Version']['Index']}", swarm["Spec"])

    done = cluster.ok("status", "--accept", "one-disk", on_request=accept_first)
    assert done.out == ""
    assert "swarmlet status --unaccept one-disk" in done.err
    cluster.ok("status", "--accept", "no-backup", "--accept", "no-receiver")
    assert labels_of(cluster)[LABEL] == "no-backup,no-receiver,of-the-future,one-disk"
    cluster.ok("status", "--unaccept", "no-backup")
    assert labels_of(cluster)[LABEL] == "no-receiver,of-the-future,one-disk"
    assert labels_of(cluster)["other"] == "kept"


def test_an_unknown_risk_or_contradicting_options_accept_no_risk(cli, cluster):
    for words, text in [("backup", "no-backup"), ("one-disk --unaccept one-disk", "both")]:
        done = cli("status", "--accept", *words.split())
        assert (done.status, text in done.err, LABEL in labels_of(cluster)) == (2, True, False)


def test_doctor_notes_all_risks_also_the_accepted_ones(cluster):
    cluster.create(service_spec("web", "serves:1"))
    cluster.ok("status", "--accept", "no-backup")
    done = cluster.ok("doctor", "--only", "risks", "--format", "json")
    accepted, other = map(json.loads, done.out.splitlines())
    assert accepted["Result"] == other["Result"] == "note"
    assert accepted["Detail"] == f"no-backup, accepted: {NO_BACKUP}"
    assert other["Detail"].startswith("no-receiver: nobody is told")
