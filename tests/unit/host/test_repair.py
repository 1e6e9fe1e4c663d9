"""The repairs of ``doctor --fix``, and their reports."""

import pytest
from swarmlet.host import repair
from swarmlet.host.repair import FixFailed
from swarmlet.runtime import systemd


def test_ip_forwarding_is_enabled_now_and_after_a_boot(tmp_path):
    file, setting = tmp_path / "99-swarmlet.conf", tmp_path / "ip_forward"
    setting.write_text("0\n")
    report = repair.enable_ip_forward(file, setting)
    assert setting.read_text() == "1\n"
    assert "net.ipv4.ip_forward = 1" in file.read_text()
    assert str(file) in report


def test_a_fix_that_cannot_write_names_the_file(tmp_path):
    with pytest.raises(FixFailed, match="no/x cannot be written: No such file") as caught:
        repair.enable_ip_forward(tmp_path / "no" / "x", tmp_path / "y")
    assert "sudo" in caught.value.advice


def test_the_daemon_fix_fails_without_a_systemd_unit(tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "FILE", tmp_path / "none.service")
    with pytest.raises(FixFailed, match="has no service swarmletd") as caught:
        repair.FIXES["daemon"]()
    assert f"sudo {systemd.program_path()} install" in caught.value.advice


def test_a_failed_fix_includes_the_programs_error():
    with pytest.raises(FixFailed, match="ls /no/such/thing: ls: cannot access"):
        repair._run("ls", "/no/such/thing")
    with pytest.raises(FixFailed, match="No such file or directory: 'no-such-program'"):
        repair._run("no-such-program")
