"""``status`` and ``doctor`` show risks without an alarm, and ``status`` accepts them."""

import json

import pytest

from tests.unit.cli.system.test_doctor import HERE, shaped
from tests.unit.cli.test_status import NO_LEADER, NODE, listing

LABEL = "swarmlet.accepted-risks"


def risk(kind, **more):
    fields = {"Kind": kind, "Title": f"cost of {kind}", "Advice": f"swarmlet mend {kind}"}
    return fields | {"Accepted": False, "Acceptance": f"swarmlet status --accept {kind}"} | more


def version(api, number):
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": number}]})


@pytest.fixture(autouse=True)
def _cluster(api):
    version(api, "0.5.0")
    api.on("GET /swarmlet/risks", [risk("no-backup"), risk("one-disk", Accepted=True)])


def test_risks_leave_the_output_and_the_exit_status_that_scripts_read(api, cli):
    line = (
        "risk: cost of no-backup; fix: swarmlet mend no-backup; "
        "or: swarmlet status --accept no-backup\n"
    )
    listing(api)
    assert cli("status") == (0, "No problems.\n", line)
    assert cli("status", "--format", "json") == (0, "", "")
    assert cli("-q", "status") == (0, "", "")
    listing(api, NODE)
    assert cli("status") == (9, "1 problem\nwarning: node w1 is down\n  why:  reason of w1\n", line)


def test_there_are_at_most_three_lines_and_the_last_leads_to_the_rest(api, cli):
    listing(api)
    api.on("GET /swarmlet/risks", [risk("a", Accepted=True), *map(risk, "bcde")])
    lines = cli("status").err.splitlines()
    assert [line.split(";")[0] for line in lines] == [f"risk: cost of {kind}" for kind in "bcd"]
    assert lines[2].endswith("; 1 more in: swarmlet doctor --only risks")


def test_a_caller_who_may_not_accept_is_not_told_to(api, cli):
    listing(api)
    api.on("GET /swarmlet/risks", [risk("one-disk", Acceptance="")])
    assert cli("status").err == "risk: cost of one-disk; fix: swarmlet mend one-disk\n"


def test_risks_that_cannot_be_fetched_are_not_passed_over_and_fail_nothing(api, cli):
    listing(api)
    api.refuse("GET /swarmlet/risks", 503, "not now", code="unavailable")
    assert cli("status") == (0, "No problems.\n", "warning: the risks were not checked: not now\n")
    version(api, "0.4.0")
    assert cli("status") == (0, "No problems.\n", "")


def test_no_risk_distracts_from_a_lost_quorum(api, cli):
    listing(api, NODE, stale=NO_LEADER)
    assert "risk" not in cli("status").err


@pytest.fixture
def labels(api):
    """The cluster's labels. Somebody else accepts a risk just before the first write."""
    stored = {"other": "kept"}

    def write(request):
        if LABEL not in stored:
            stored[LABEL] = "of-the-future"
            return 500, {"message": "update out of sequence", "code": "conflict"}
        stored.update(request.body["Labels"])
        assert request.body["Labels"] == stored
        return None

    api.on("GET /swarm", lambda _: {"Version": {"Index": 1}, "Spec": {"Labels": dict(stored)}})
    api.on("POST /swarm/update", write)
    return stored


def test_accepting_adds_to_what_was_accepted_and_can_be_undone(cli, labels):
    done = cli("status", "--accept", "one-disk")
    assert (done.status, done.out) == (0, "")
    assert "swarmlet status --unaccept one-disk" in done.err
    cli("status", "--accept", "no-backup", "--accept", "no-receiver")
    assert labels[LABEL] == "no-backup,no-receiver,of-the-future,one-disk"
    cli("status", "--unaccept", "no-backup")
    assert labels[LABEL] == "no-receiver,of-the-future,one-disk"


@pytest.mark.parametrize(
    ("words", "text"),
    [("--accept backup", "no-backup"), ("--accept one-disk --unaccept one-disk", "both")],
)
def test_a_mistake_accepts_nothing(cli, labels, words, text):
    done = cli("status", *words.split())
    assert (done.status, text in done.err, LABEL in labels) == (2, True, False)


def test_doctor_notes_all_risks_also_the_accepted_ones(api, cli):
    api.on("GET /swarmlet/host", shaped(HERE))
    listing(api)
    done = cli("doctor", "--only", "risks", "--format", "json")
    rows = [(row["Result"], row["Detail"]) for row in map(json.loads, done.out.splitlines())]
    assert (done.status, rows) == (
        0,
        [
            ("note", "no-backup: cost of no-backup"),
            ("note", "one-disk, accepted: cost of one-disk"),
        ],
    )
