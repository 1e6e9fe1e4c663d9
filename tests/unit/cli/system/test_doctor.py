"""``swarmlet doctor`` checks the real machine if no daemon answers."""

import socket

from tests.unit.cli.conftest import Cli


def test_doctor_checks_the_machine_itself_without_a_daemon(tmp_path, monkeypatch):
    monkeypatch.setenv("SWARMLET_ENGINE_SOCKET", str(tmp_path / "none.sock"))
    monkeypatch.setenv("SWARMLET_STATE_DIR", str(tmp_path))
    done = Cli(tmp_path / "nobody.sock")("doctor", "--only", "engine", "--only", "daemon")
    assert done.status == 1
    assert "problem   engine   cannot reach the Docker Engine" in done.out
    assert "warning   daemon   swarmletd does not answer; init and join need it" in done.out


def test_doctor_does_not_wait_for_a_hung_daemon(tmp_path, monkeypatch):
    monkeypatch.setenv("SWARMLET_ENGINE_SOCKET", str(tmp_path / "none.sock"))
    monkeypatch.setenv("SWARMLET_STATE_DIR", str(tmp_path))
    monkeypatch.setattr("swarmlet.cli.system.doctor.ALIVE_WITHIN", 0.01)
    with socket.socket(socket.AF_UNIX) as hung:
        hung.bind(str(tmp_path / "hung.sock"))
        hung.listen()
        done = Cli(tmp_path / "hung.sock")("doctor", "--only", "daemon")
    assert "swarmletd does not answer" in done.out
