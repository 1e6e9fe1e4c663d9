"""What ``doctor --fix`` does, and what it says of it."""

import pytest
from swarmlet.host import repair
from swarmlet.host.repair import FixFailed
from swarmlet.runtime import systemd


def test_forwarding_is_on_now_and_after_a_boot(tmp_path):
    file, setting = tmp_path / "99-swarmlet.conf", tmp_path / "ip_forward"
    setting.write_text("0\n")
    said = repair.enable_ip_forward(file, setting)
    assert setting.read_text() == "1\n"
    assert "net.ipv4.ip_forward = 1" in file.read_text()
    assert str(file) in said


def test_what_cannot_be_written_is_named(tmp_path):
    with pytest.raises(FixFailed, match="no/x cannot be written: No such file") as caught:
        repair.enable_ip_forward(tmp_path / "no" / "x", tmp_path / "y")
    assert "sudo" in caught.value.advice


def test_without_its_service_the_daemon_is_not_started(tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "FILE", tmp_path / "none.service")
    with pytest.raises(FixFailed, match="has no service swarmletd") as caught:
        repair.FIXES["daemon"]()
    assert f"sudo {systemd.program_path()} install" in caught.value.advice


def test_what_a_program_says_is_passed_on():
    with pytest.raises(FixFailed, match="ls /no/such/thing: ls: cannot access"):
        repair._run("ls", "/no/such/thing")
    with pytest.raises(FixFailed, match="No such file or directory: 'no-such-program'"):
        repair._run("no-such-program")
