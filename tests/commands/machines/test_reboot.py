"""``node reboot``: its plan, its order, where it stops, and how it goes on."""

import socket

import pytest
from swarmlet.cli.machines import reboot
from swarmlet.model.reboots import PROGRESS

from tests.commands.outages import restart_daemon, take_down
from tests.sim.cluster.backups import DAY
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.users import service_spec

ALL = ("node", "reboot", "--all", "--yes")
WORKERS = (*ALL, "--skip=n1", "--timeout=10s")

FOLDER = {"Mounts": [{"Type": "bind", "Source": "/srv/db", "Target": "/db"}]}


def run_on_n2(cluster, name, image="serves:1", **more):
    """Start a service on n2, without a constraint that would keep it there."""
    others = cluster.machines.keys() - {"n2"}
    cluster.ok("node", "drain", *sorted(others))
    cluster.create(service_spec(name, image, **more))
    cluster.ok("node", "activate", *sorted(others))


def state_of(cluster, name):
    spec = cluster.get(f"/nodes/{name}")["Spec"]
    return spec["Availability"], PROGRESS.read(spec["Labels"])


def rebooted(logins):
    return [step.split()[1] for step in logins.steps if step.startswith("reboot")]


def test_nodes_reboot_one_at_a_time_and_the_leader_last_after_a_handover(make_logins):
    cluster, logins = make_logins(managers=3, workers=1)
    assert logins.run(*ALL, "--run", "patch", "--skip=n3").status == 0
    steps = ("drain", "patch", "reboot", "active")
    expected = [f"{step} {name}" for name in ("n4", "n2", "n1") for step in steps]
    expected.insert(-2, "lead")
    assert logins.steps == expected
    assert [node["Spec"]["Labels"] for node in cluster.get("/nodes")] == [{}] * 4


def test_a_dry_or_unconfirmed_reboot_prints_its_plan_and_changes_nothing(make_logins):
    cluster, logins = make_logins(workers=1)
    run_on_n2(cluster, "db", container=FOLDER)
    for options, status in ((["--dry-run"], 0), ([], 7)):
        command = cluster.start("node", "reboot", "--all", *options)
        assert cluster.finish(command).status == status
        assert command.out.splitlines() == [
            "n2: interrupts db, until the node is back",
            "n1: interrupts no service",
            "n1: no quorum while it reboots: tasks run on, but nothing can change",
        ]
        assert ("add --yes" in command.err) == bool(status)
        assert ({request.method for request in command.requests}, logins.steps) == ({"GET"}, [])


def test_a_resumed_reboot_lists_interrupted_services_but_never_says_that_there_are_none(
    make_logins,
):
    cluster, logins = make_logins(workers=1)
    assert logins.run(*WORKERS, "--run", "false").status
    goes_on = "n2: goes on where an earlier run stopped\n"
    assert logins.run(*WORKERS, "--dry-run").out == goes_on
    route = f"/swarmlet/nodes/{cluster.machines['n2'].node_id}/reboot"
    gap = {"Service": "db", "Kind": "of-a-newer-manager", "Text": "db, somehow"}
    outlook = cluster.get(route) | {"Gaps": [gap], "Interrupted": [gap["Text"]]}
    cluster.script(f"GET {route}", (200, outlook))
    assert logins.run(*WORKERS, "--dry-run").out == f"{goes_on}n2: interrupts db, somehow\n"


@pytest.mark.parametrize(
    ("fate", "message", "times"),
    [
        ("dies", "cannot run commands on n3", 1),
        ("is cut off", "the managers do not list n3 as ready", 1),
        ("has no daemon", "swarmletd does not answer on n3", 1),
        ("interrupted", "Stopped at n3", 1),
        ("ignores", "n3 has not rebooted", 2),
        ("refuses", "inhibited", 2),
    ],
)
def test_reboot_stops_at_a_node_that_does_not_return_and_resumes_there(
    make_logins, fate, message, times
):
    cluster, logins = make_logins(workers=3)
    logins.fates["n3"] = fate
    result = logins.run(*WORKERS)
    assert result.status
    assert message in result.err
    assert "swarmlet node activate n3. Not rebooted: n4." in result.err
    assert rebooted(logins) == ["n2", "n3"]
    assert "n3: goes on" in logins.run(*WORKERS, "--dry-run").out
    assert "the reboot of n3 has not ended" in logins.run("node", "reboot", "-y", "n4").err
    logins.fates.clear()
    cluster.world.network.cuts.clear()
    cluster.world.network.changed()
    cluster.machines["n3"].power_on()
    assert logins.run(*ALL, "--skip=n1").status == 0
    assert rebooted(logins) == ["n2", *["n3"] * times, "n4"]
    assert [state_of(cluster, name) for name in cluster.machines] == [("active", None)] * 4


def test_a_reboot_resumed_after_days_takes_the_unfinished_node_first_and_repeats_the_others(
    make_logins,
):
    cluster, logins = make_logins(workers=2)
    logins.kill_before("reboot n3")
    logins.run(*WORKERS)
    cluster.world.time_skipped += 2 * DAY
    assert logins.run(*WORKERS).status == 0
    assert rebooted(logins) == ["n2", "n3", "n2"]


@pytest.mark.parametrize("availability", ["drain", "pause"])
def test_a_drained_or_paused_node_stays_so_after_an_interrupted_reboot(make_logins, availability):
    cluster, logins = make_logins(workers=1)
    cluster.ok("node", "update", "--availability", availability, "n2")
    assert logins.run(*WORKERS, "--run", "false").status
    assert logins.run(*WORKERS).status == 0
    assert state_of(cluster, "n2") == (availability, None)
    assert "active n2" not in logins.steps


def test_a_failed_run_option_is_retried_even_if_the_machine_rebooted_meanwhile(make_logins):
    cluster, logins = make_logins(workers=1)
    run_on_n2(cluster, "db", container=FOLDER)
    assert "no space" in logins.run(*WORKERS, "--run", "false").err
    assert rebooted(logins) == []
    machine = cluster.machines["n2"]
    machine.power_off()
    machine.power_on()
    assert logins.run(*WORKERS, "--run", "patch").status == 0
    assert "patch n2" in logins.steps
    assert cluster.world.running("db") == [machine], "it has waited for its folder"


def test_the_next_node_waits_until_all_services_have_recovered(make_logins):
    cluster, logins = make_logins(workers=2)
    run_on_n2(cluster, "db", container=FOLDER)
    cluster.ok("node", "update", "--availability=pause", "n2")
    programs = cluster.machines["n2"].engine.programs
    programs["serves:1"] = "unstartable"
    assert "waiting for db (0 of 1 serve)" in logins.run(*WORKERS).err
    assert logins.steps == ["drain n2", "reboot n2", "active n2"]
    programs.clear()
    assert logins.run(*ALL, "--skip=n1").status == 0
    assert state_of(cluster, "n2") == ("pause", None)
    assert rebooted(logins) == ["n2", "n3"]


def test_a_node_is_not_drained_while_a_budget_forbids_it(make_logins):
    cluster, logins = make_logins(workers=1)
    run_on_n2(cluster, "db", replicas=3, container=FOLDER, Labels={"swarmlet.min-available": "2"})
    assert "error: db.2 " in logins.run(*WORKERS).err
    assert (logins.steps, state_of(cluster, "n2")) == ([], ("active", None))


def test_the_reboot_waits_for_tasks_that_move(make_logins):
    cluster, logins = make_logins(workers=1)
    check = {"Healthcheck": {"Test": ["CMD", "true"], "Interval": 10**9, "Retries": 100}}
    run_on_n2(cluster, "web", container=check, UpdateConfig={"Order": "stop-first"})
    cluster.machines["n1"].engine.programs["serves:1"] = "deaf"
    assert "error: waiting for web (0 of 1 serve)" in logins.run(*WORKERS).err
    assert logins.steps == ["drain n2"]


def test_a_manager_that_the_quorum_needs_is_not_touched(make_logins):
    cluster, logins = make_logins(managers=3, workers=1)
    take_down(cluster, "n3")
    assert "--skip n3" in logins.run(*ALL).err
    assert "would lose its quorum" in logins.run(*ALL, "--skip=n3").err
    assert logins.steps == []


def test_the_quorum_is_counted_again_before_the_reboot(make_logins):
    cluster, logins = make_logins(managers=3)
    logins.before["drain n2"] = lambda: take_down(cluster, "n3")
    assert "would lose its quorum" in logins.run(*ALL).err
    assert logins.steps == ["drain n2"]


def test_reboot_unlocks_a_manager_both_after_the_run_option_restarts_it_and_after_the_boot(
    make_logins,
):
    cluster, logins = make_logins()
    key = cluster.ok("update", "--autolock").out.strip()
    cluster.sleep(1)
    logins.before["patch n1"] = lambda: restart_daemon(cluster)
    result = logins.run(*ALL, "--run", "patch")
    assert (result.status, cluster.machines["n1"].boots) == (0, 1)
    assert len(cluster.sent("POST /swarm/unlock")) == 2
    assert key not in result.out + result.err


def test_the_machine_that_runs_the_command_is_refused(make_logins, tmp_path, monkeypatch):
    _, logins = make_logins(workers=1)
    (tmp_path / "boot_id").write_text("n1-0\n")
    monkeypatch.setattr(reboot, "_BOOT_ID", tmp_path / "boot_id")
    assert "--skip n1" in logins.run(*ALL).err
    assert logins.steps == []


def test_the_node_of_the_local_daemon_is_refused_before_any_login(make_logins):
    _, logins = make_logins()
    logins.detours["n1"] = "nowhere"
    with replaced([(socket, "gethostname", lambda: "n1")]):
        assert "this command runs on the machine of n1" in logins.run(*ALL).err


def test_a_node_that_somebody_activates_meanwhile_is_not_rebooted(make_logins):
    cluster, logins = make_logins(workers=1)
    logins.before["patch n2"] = lambda: cluster.ok("node", "activate", "n2")
    assert "has ended the drain of n2" in logins.run(*WORKERS, "--run=patch").err
    assert rebooted(logins) == []
    logins.detours["n2"] = "n1"  # the next run stops before its drain
    again = logins.run(*WORKERS).err
    assert "Stopped at n2" in again
    assert "stays drained" not in again


def test_a_machine_of_another_cluster_is_refused_and_does_not_get_the_key(make_logins):
    cluster, logins = make_logins(workers=1, spare=1)
    cluster.ok("update", "--autolock")
    cluster.ok("init", "--autolock", on="n3")
    stranger = cluster.machines["n3"].node_id
    logins.detours["n1"] = "n3"
    assert "n1 does not take part as the node" in logins.run(*ALL).err
    restart_daemon(cluster, "n3")
    assert f"its state and ID are locked {stranger}" in logins.run(*ALL).err
    assert (logins.steps, cluster.sent("POST /swarm/unlock")) == ([], [])


def test_an_older_manager_is_refused(make_logins):
    cluster, logins = make_logins()
    route = f"GET /swarmlet/nodes/{cluster.machines['n1'].node_id}/reboot"
    cluster.script(route, (404, {"message": "page not found"}))
    assert "swarmlet upgrade" in logins.run(*ALL).err
    assert logins.steps == []


def serve_site(cluster, *addresses):
    cluster.world.sites.dns["a.example.com"] = addresses
    route = ("--route", "a.example.com,port=80", "--http-tls=off")
    cluster.ok("service", "create", *route, "--constraint=node.hostname==n1", "serves:1")


def test_reboot_warns_of_a_site_whose_dns_points_to_the_node_before_and_after_the_drain(
    make_logins,
):
    cluster, logins = make_logins(workers=1)
    serve_site(cluster, "192.0.2.12")
    result = logins.run(*WORKERS)
    [line] = result.out.splitlines()
    assert line.startswith("n2: interrupts a.example.com")
    assert "the reboot of n2 interrupts a.example.com" in result.err


def test_a_reboot_gives_load_balancers_time_to_react_after_the_drain_and_after_the_return(
    make_logins,
):
    cluster, logins = make_logins(workers=1)
    serve_site(cluster, "192.0.2.11", "192.0.2.12")
    cluster.ok("update", "--http-notice=20s")
    cluster.world.sites.is_health_watched = True
    clock, times = cluster.world.clock, []
    for step in ("drain n2", "patch n2", "active n2"):
        logins.before[step] = lambda: times.append(clock.now)
    assert logins.run(*WORKERS, "--run=patch").status == 0
    drained, patched, activated = times
    assert min(patched - drained, clock.now - activated) >= 20, "in virtual time"


def test_an_abandoned_reboot_is_a_problem_while_its_node_stays_drained(make_logins):
    cluster, logins = make_logins(workers=1)
    assert logins.run(*WORKERS, "--run", "false").status
    assert "the reboot of n2 has stopped halfway" in cluster.run("status").out
    logins.kill_before("reboot n2")
    logins.run(*WORKERS)
    assert "over ssh" in cluster.run("work", "cancel", "n2").err
    cluster.world.time_skipped += DAY
    assert "has taken no step" in cluster.run("status").out
    cluster.ok("node", "activate", "n2")
    cluster.ok("status")
