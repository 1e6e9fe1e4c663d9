"""``upgrade``: what it refuses, where it stops, and what it repairs first."""

import shlex
from unittest.mock import Mock

import pytest
from swarmlet import __version__
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines import rolling_upgrade
from swarmlet.cli.machines.machine import Machine
from swarmlet.cli.machines.traffic import TrafficCheck
from swarmlet.host.core.checks import PROBLEM, HostCheckResult

from tests.commands.outages import restart_daemon, take_down


@pytest.fixture
def make_outdated(make_logins, monkeypatch):
    """Form a cluster whose machines have the files of an earlier version."""
    monkeypatch.setattr(TrafficCheck, "run", Mock(return_value=True))
    monkeypatch.setattr(rolling_upgrade, "_WELL_WITHIN", 15)

    def make(**options):
        cluster, logins = make_logins(**options)
        for name in cluster.machines:
            logins.installations[name].update(
                version="0.2.0", is_current=False, program="/old/swarmlet"
            )
        return cluster, logins

    return make


def activated(logins):
    return [step.split()[1] for step in logins.steps if step.startswith("activate")]


def test_upgrade_is_refused_while_a_node_is_down_unless_that_node_is_skipped(make_outdated):
    cluster, logins = make_outdated(workers=1)
    take_down(cluster, "n2")
    result = logins.run("upgrade")
    assert (result.status, activated(logins)) == (1, [])
    assert "leave them out: --skip n2" in result.err
    assert logins.run("upgrade", "--skip", "n2").status == 0
    assert activated(logins) == ["n1"]


def test_upgrade_says_how_to_keep_a_proxys_headers_before_it_reaches_a_node(make_outdated):
    cluster, logins = make_outdated()
    cluster.ok("update", "--http-trusted-proxies", "192.0.2.1")
    result = logins.run("upgrade", "root@off")
    assert result.status == 6
    assert "--http-trusted-headers" in result.err


def test_upgrade_refuses_a_downgrade_or_a_loss_of_quorum_before_it_copies_anything(
    make_outdated, monkeypatch
):
    cluster, logins = make_outdated(managers=3)
    take_down(cluster, "n3")
    monkeypatch.setattr(Machine, "upload", Mock(side_effect=CliError("the copy begins")))
    for folder, times, options, message in [
        ("99.0.0-other-py3.11", "1", ["--allow-older"], "would be a downgrade"),
        (f"{__version__}-other-py3.11", "3", [], "is older than the one on"),
        (f"{__version__}-other-py3.11", "", [], "may be older"),
        (f"{__version__}-other-py3.11", "3", ["--allow-older"], "would lose its quorum"),
        (f"{__version__}-other-py3.11", "1", [], "would lose its quorum"),
        (f"{__version__}-own-py3.11", "3", [], "the copy begins"),
        ("", "", [], "the copy begins"),
    ]:
        logins.systems["n1"].update(build_folder=folder, build_times=times)
        assert message in logins.run("upgrade", "--skip", "n3", *options).err


def test_upgrade_stops_at_the_first_node_that_is_not_well(make_outdated):
    _, logins = make_outdated(workers=1)
    logins.after_activation["n2"]["checks"] = (HostCheckResult("peers", PROBLEM, "no peer"),)
    result = logins.run("upgrade")
    assert (result.status, activated(logins)) == (1, ["n2"])
    for text in ("n2 is not well: no peer", "Not upgraded: n1.", "sudo /old/swarmlet install"):
        assert text in result.err


def test_interrupted_upgrade_reports_its_progress_and_how_to_continue(make_outdated):
    _, logins = make_outdated(workers=1)
    for step, state in [
        ("activate n2", "The upgrade stopped at n2. Not upgraded: n1."),
        ("activate n1", "No node was upgraded."),
    ]:
        logins.before[step] = Mock(side_effect=KeyboardInterrupt)
        result = logins.run("upgrade")
        assert result.status == 130
        assert f"{state} Repeat the command to continue." in result.err
        logins.installations["n1"]["is_broken"] = True  # it is repaired during the checks


def test_upgrade_only_warns_of_an_address_conflict_that_already_exists(make_outdated):
    _, logins = make_outdated()
    problem = HostCheckResult("addresses", PROBLEM, "the gateway is hidden", "join again")
    logins.after_activation["n1"]["checks"] = (problem,)
    result = logins.run("upgrade")
    assert (result.status, result.err.count("warning: n1: the gateway is hidden")) == (0, 1)


def test_upgrade_only_warns_of_a_dns_setting_that_lego_cannot_serve(make_outdated):
    _, logins = make_outdated()
    problem = HostCheckResult("lego", PROBLEM, "orders fail", "use a token")
    logins.after_activation["n1"]["checks"] = (problem,)
    result = logins.run("upgrade")
    assert (result.status, result.err.count("warning: n1: orders fail; use a token")) == (0, 1)


@pytest.mark.parametrize("upgraded", [["n2"], ["n2", "n1"]])
def test_upgrade_fails_if_an_upgraded_node_goes_down_later(make_outdated, upgraded):
    def after_an_upgrade(machine, **_):
        if machine.name == upgraded[-1]:
            take_down(cluster, "n2")

    cluster, logins = make_outdated(workers=1)
    logins.operations["prune"] = after_an_upgrade
    result = logins.run("upgrade")
    assert (result.status, activated(logins)) == (1, upgraded)
    assert "down or unreachable: n2" in result.err


def test_failed_upgrade_of_the_last_manager_warns_that_a_downgrade_may_be_impossible(make_outdated):
    _, logins = make_outdated()
    logins.before["activate n1"] = Mock(side_effect=CliError("swarmletd does not start"))
    result = logins.run("upgrade")
    assert "error: swarmletd does not start" in result.err
    assert "format-raised" in result.err


def test_backup_before_an_upgrade_names_its_restore_command(make_outdated, tmp_path):
    cluster, logins = make_outdated(managers=0, spare=1)
    cluster.ok("init", "--listen-addr", "0.0.0.0:2378")
    cluster.ok("secret", "create", "key", "-", stdin="words")
    folders = dict.fromkeys(("XDG_STATE_HOME", "XDG_CONFIG_HOME"), str(tmp_path / "my files"))
    result = logins.run("upgrade", "root@n1", env=folders)
    [line] = (line for line in result.err.splitlines() if "set the state of n1 aside" in line)
    words = shlex.split(line.partition(", then run: ")[2])
    assert " ".join(words[:-2]) == (
        "swarmlet -H ssh://root@n1 system restore --advertise-addr 192.0.2.11:2378 "
        "--listen-addr 0.0.0.0:2378 --passphrase-file"
    )
    cluster.ok("leave", "--force", "--yes")
    cluster.ok(*words[3:])
    assert cluster.get("/secrets/key")


@pytest.mark.parametrize("silent", ["n1", "n2"], ids=["the manager", "a worker"])
def test_upgrade_repairs_silent_nodes_except_skipped_ones(make_logins, save_context, silent):
    cluster, logins = make_logins(workers=2)
    save_context(cluster)
    for name in (silent, "n3"):
        cluster.machines[name].is_enabled = False
        cluster.machines[name].kill()
    if silent != "n1":
        cluster.until(lambda: len(cluster.world.view.down_nodes()) == 2)
    result = logins.run("upgrade", "--skip", "n3", "root@off")
    assert (
        "No node was upgraded." in result.err
    )  # a machine that is off fails only the later checks
    assert activated(logins) == [silent]


def test_upgrade_unlocks_a_silent_manager_only_of_its_own_cluster(make_logins, save_context):
    cluster, logins = make_logins(managers=3, spare=1)
    save_context(cluster)
    cluster.ok("update", "--autolock")
    cluster.ok("init", "--autolock", on="n4")
    cluster.sleep(1)
    for name in ("n3", "n4"):
        restart_daemon(cluster, name)
    cluster.until(lambda: "Unreachable" in cluster.ok("node", "ls").out)
    logins.run("upgrade", "root@n4")
    assert [step for step in logins.steps if "unlock" in step] == ["/swarm/unlock n3"]
    assert cluster.machines["n3"].manager
