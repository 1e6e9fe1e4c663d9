"""``status`` and ``doctor`` show risks without an alarm, and ``status`` accepts them."""

import json

from swarmlet.model.access.roles import Caller, ClientRole

from tests.commands.outages import lose_quorum, take_down
from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.users import service_spec

LABEL = "swarmlet.accepted-risks"

NO_BACKUP = "the cluster's secrets and stacks have no backup, and would be lost with n1"
DETAILS = "; for details and fixes: swarmlet doctor --only risks\n"


def add_database(cluster, stack="shop"):
    labels = {"com.docker.stack.namespace": stack}
    cluster.create(writer_spec(f"{stack}_db", f"{stack}_data", labels))
    cluster.sleep(3)


def labels_of(cluster):
    return cluster.get("/swarm")["Spec"]["Labels"]


def test_risks_change_neither_stdout_nor_the_exit_status(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.create(service_spec("web", "serves:1", 0))
    cluster.ok("status", "--accept", "no-receiver")
    line = f"risks: no-backup{DETAILS}"
    assert cluster.run("status") == (0, "No problems.\n", line)
    assert cluster.run("status", "--format", "json") == (0, "", "")
    assert cluster.run("-q", "status") == (0, "", "")
    take_down(cluster, "n2")
    done = cluster.run("status")
    assert (done.status, done.out.splitlines()[0], done.err) == (9, "1 problem", line)
    assert "risk" not in done.out


def test_status_shows_risks_in_one_line_and_they_can_be_accepted_for_single_stacks(cluster, cli):
    for stack in ("shop", "pr-7"):
        add_database(cluster, stack)
    both = f"risks: no-backup, no-receiver, one-disk (shop, pr-7){DETAILS}"
    assert cli("status").err == both
    assert "or: swarmlet status --accept one-disk --stack pr-7" in cli("doctor", "--only=risks").out
    done = cluster.ok("status", "--accept=one-disk", "--stack=pr-*")
    assert "swarmlet status --unaccept one-disk --stack 'pr-*'" in done.err
    assert cli("status").err == f"risks: no-backup, no-receiver, one-disk (shop){DETAILS}"
    assert "not for pr-7 alone" in cli("status", "--unaccept=one-disk", "--stack=pr-7").err
    cluster.ok("status", "--accept=one-disk", "--stack=shop")
    cluster.ok("status", "--unaccept=one-disk", "--stack=pr-*")
    assert labels_of(cluster)[LABEL] == "one-disk:shop"
    cluster.ok("status", "--unaccept=one-disk")
    assert cli("status").err == both


def test_a_stack_for_which_an_acceptance_would_have_no_effect_is_refused(cluster, cli):
    assert "without --accept" in cli("status", "--stack=shop").err
    assert "whole cluster" in cli("status", "--accept=no-receiver", "--stack=shop").err
    assert "invalid stack name" in cli("status", "--accept=one-disk", "--stack=").err
    older = {"Components": [{"Name": "swarmlet", "Version": "0.5.0"}]}
    cluster.script("GET /version", (200, older))
    assert "older release" in cli("status", "--accept=one-disk", "--stack=shop").err
    assert LABEL not in labels_of(cluster)


def test_a_caller_who_may_not_accept_risks_gets_no_advice_to_accept_them(cluster, cli):
    add_database(cluster)
    deployer = Caller(role=ClientRole.DEPLOYER, name="ci", stacks=("shop",))
    done = cluster.ok("doctor", "--only", "risks", caller=deployer)
    assert "on one disk only" in done.out
    assert "--accept" not in done.out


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
