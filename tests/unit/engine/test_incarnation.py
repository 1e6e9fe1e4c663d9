"""Identifying a run of the engine from /proc, where containers control their process names."""

import os
from pathlib import Path

import pytest
from swarmlet.engine import incarnation

#: What SO_PEERCRED says when systemd holds the engine's socket.
SYSTEMD = incarnation.UCRED.pack(1, 0, 0)


@pytest.fixture
def proc(tmp_path, monkeypatch):
    boot = tmp_path / "sys/kernel/random"
    boot.mkdir(parents=True)
    (boot / "boot_id").write_text("b00t\n")
    monkeypatch.setattr(incarnation, "_PROC", tmp_path)
    return tmp_path


def add(proc: Path, pid: int, comm: bytes, *, start: int) -> None:
    """Add a process to the fake /proc; ``start`` is the 22nd field of its stat."""
    (proc / str(pid)).mkdir()
    (proc / str(pid) / "comm").write_bytes(comm + b"\n")
    fields = b" ".join([b"S", *[b"0"] * 18, b"%d" % start, b"0"])
    (proc / str(pid) / "stat").write_bytes(b"%d (%s) %s\n" % (pid, comm, fields))


def test_the_engine_behind_systemd_is_found_by_name(proc):
    add(proc, 1, b"systemd", start=1)
    add(proc, 70, b"dockerd", start=500)
    run = incarnation.engine_incarnation(SYSTEMD)
    assert run.name == "b00t,70@500"
    assert run.started_at > 0


def test_odd_process_names_do_not_break_the_search_for_dockerd(proc):
    """prctl(PR_SET_NAME) takes bytes, and every container's processes are seen here."""
    add(proc, 60, b"\xff\xfe", start=400)
    add(proc, 61, b") \n(\xc3", start=401)
    add(proc, 70, b"dockerd", start=500)
    assert incarnation.engine_incarnation(SYSTEMD).name == "b00t,70@500"


def test_the_engine_is_identified_by_its_pid_whatever_its_name(proc):
    add(proc, 70, b"\xff) 1 2", start=500)
    assert incarnation.engine_incarnation(incarnation.UCRED.pack(70, 0, 0)).name == "b00t,70@500"


def test_an_engine_whose_process_is_gone_has_no_start_time(proc):
    run = incarnation.engine_incarnation(incarnation.UCRED.pack(os.getpid(), 0, 0))
    assert (run.name, run.started_at) == ("b00t", 0)
