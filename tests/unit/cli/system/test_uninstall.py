"""uninstall: what goes, what stays, and what is refused."""

import pytest

from tests.fakes.machine import Machine


def left(machine: Machine) -> list[str]:
    return sorted(path.name for path in machine.places.unit.parent.iterdir())


def test_a_node_that_has_left_loses_all_and_again_nothing(cli, machine):
    machine.install(member=False)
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
def test_a_member_goes_only_by_force(cli, machine, running):
    """Its daemon is started for that if need be: nobody else knows what is in the kernel."""
    machine.install(member=True, running=running)
    refused = cli("uninstall", "--yes")
    assert refused.status == 7
    assert "sudo swarmlet leave" in refused.err
    assert machine.places.unit.exists()
    assert cli("uninstall", "--force", "--yes").status == 0
    assert machine.api.sent("POST /swarm/leave")[0].query == {"force": "1"}
    assert left(machine) == []


def test_on_a_pipe_nothing_goes_without_a_word(cli, machine):
    machine.install(member=False)
    result = cli("uninstall")
    assert result.status == 7
    assert "--yes" in result.err
    assert str(machine.places.unit) in result.err
    assert machine.managed == []


def test_what_is_not_ours_stays(cli, machine):
    """Another program of that name, and a file that somebody has put there."""
    machine.install(member=False)
    machine.places.links[0].unlink()
    machine.places.links[0].symlink_to("/usr/bin/true")
    (machine.places.state / "letter").write_text("dear")
    result = cli("uninstall", "--yes")
    assert result.status == 1
    assert "is not empty: letter" in result.err
    assert left(machine) == ["bin-swarmlet", "run", "state"]


def test_a_daemon_of_no_unit_is_named(cli, machine):
    machine.install(member=False)
    machine.places.unit.unlink()
    result = cli("uninstall", "--yes")
    assert result.status == 1
    assert "that systemd did not start" in result.err


def test_who_is_at_work_elsewhere_does_not_mean_this_machine(cli, machine, monkeypatch):
    """In a playground's host, say, whose files are those of the machine."""
    machine.install(member=False)
    monkeypatch.setenv("SWARMLET_HOST", "unix:///run/swarmlet-playground/playground/m1/s.sock")
    refused = cli("uninstall", "--yes")
    assert (refused.status, machine.managed) == (7, [])
    assert "SWARMLET_HOST sends commands to unix:///run/swarmlet-playground" in refused.err
    here = f"unix://{machine.places.socket}"
    assert cli("-H", here, "uninstall", "--yes").status == 0
