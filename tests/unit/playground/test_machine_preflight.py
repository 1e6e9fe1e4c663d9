"""Where a playground cannot run, one error names all that is missing, and the fix."""

import pytest
from swarmlet.playground import machine


def test_a_machine_that_has_everything_is_not_refused():
    assert machine.preflight_error(0, [], namespaces=True) is None


def test_missing_root_and_programs_are_reported_in_one_error():
    error = machine.preflight_error(1000, ["dockerd", "nsenter", "unshare"], namespaces=True)
    assert error is not None
    assert error.message == (
        "a playground cannot run here, it needs root (you are uid 1000) "
        "and the programs dockerd, nsenter, unshare"
    )
    assert error.advice == "run it with sudo; sudo apt-get install docker.io util-linux"


def test_root_without_namespaces_is_advised_to_use_a_privileged_container():
    error = machine.preflight_error(0, [], namespaces=False)
    assert error is not None
    assert "network and mount namespaces" in error.message
    assert "privileged container" in error.advice


def test_missing_programs_are_those_that_the_path_lacks(monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name: None if name == "nft" else f"/bin/{name}")
    monkeypatch.setattr(machine, "run_quietly", lambda _argv: True)
    with pytest.raises(machine.CannotRunHere, match=r"the programs nft$"):
        machine.check_requirements()
