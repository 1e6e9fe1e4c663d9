"""``uninstall``: what it removes, what it keeps, and when it refuses."""

import pytest

from tests.fakes.machine import Machine


def left(machine: Machine) -> list[str]:
    return sorted(path.name for path in machine.places.unit.parent.iterdir())


def test_uninstall_removes_everything_and_can_be_repeated(cli, machine):
    machine.install(member=False)
    log, versions = machine.places.remote
    log.touch()
    (versions / "0.4.0/bin").mkdir(parents=True)
    result = cli("uninstall", "--yes")
    assert result.status == 0, result.err
    assert left(machine) == []
    for path in (machine.places.unit, machine.places.links[0], machine.places.state):
        assert str(path) in result.err
    assert machine.managed == ["disable --now swarmletd.service", "daemon-reload"]
    assert not machine.api.sent("POST /swarm/leave")
    again = cli("uninstall", "--yes")
    assert (again.status, machine.managed[2:]) == (0, [])
    assert "nothing to remove" in again.err


@pytest.mark.parametrize("running", [True, False])
def test_uninstall_of_a_cluster_member_needs_force(cli, machine, running):
    """The daemon is started if necessary, because only it can undo its kernel changes."""
    machine.install(member=True, running=running)
    refused = cli("uninstall", "--yes")
    assert refused.status == 7
    assert "sudo swarmlet leave" in refused.err
    assert machine.places.unit.exists()
    assert cli("uninstall", "--force", "--yes").status == 0
    assert machine.api.sent("POST /swarm/leave")[0].query == {"force": "1"}
    assert left(machine) == []


def test_uninstall_needs_yes_on_a_pipe(cli, machine):
    machine.install(member=False)
    result = cli("uninstall")
    assert result.status == 7
    assert "--yes" in result.err
    assert str(machine.places.unit) in result.err
    assert machine.managed == []


def test_uninstall_keeps_foreign_links_and_files(cli, machine):
    machine.install(member=False)
    machine.places.links[0].unlink()
    machine.places.links[0].symlink_to("/usr/bin/true")
    (machine.places.state / "letter").write_text("dear")
    result = cli("uninstall", "--yes")
    assert result.status == 1
    assert "is not empty: letter" in result.err
    assert left(machine) == ["bin-swarmlet", "run", "state"]


def test_uninstall_refuses_while_a_daemon_runs_outside_systemd(cli, machine):
    machine.install(member=False)
    machine.places.unit.unlink()
    result = cli("uninstall", "--yes")
    assert result.status == 1
    assert "that systemd did not start" in result.err


def test_uninstall_refuses_while_another_host_is_selected(cli, machine, monkeypatch):
    """That host may be a playground's, while the files to remove are the real machine's."""
    machine.install(member=False)
    monkeypatch.setenv("SWARMLET_HOST", "unix:///run/swarmlet-playground/playground/m1/s.sock")
    refused = cli("uninstall", "--yes")
    assert (refused.status, machine.managed) == (7, [])
    assert "SWARMLET_HOST sends commands to unix:///run/swarmlet-playground" in refused.err
    here = f"unix://{machine.places.socket}"
    assert cli("-H", here, "uninstall", "--yes").status == 0


@pytest.mark.parametrize(("managers", "is_advised"), [(1, False), (3, True), (None, True)])
def test_uninstall_advises_node_rm_only_if_a_manager_is_left(cli, machine, managers, is_advised):
    machine.install(member=True)
    machine.api.on("GET /info", {"Swarm": {"Managers": managers}})
    result = cli("uninstall", "--force", "--yes")
    assert (result.status, "node rm" in result.err) == (0, is_advised)
