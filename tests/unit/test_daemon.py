"""What the daemon asks of the machine around it, none of which may stop it."""

import errno
import os
import resource
import subprocess
import time
from pathlib import Path
from unittest import mock

import pytest
import structlog
from swarmlet import daemon
from swarmlet.config import load


def systemctl(outcome: object) -> bool:
    """What is made of this outcome of systemctl, on a machine that has systemd."""
    with (
        mock.patch.object(Path, "exists", return_value=True),
        mock.patch.object(subprocess, "run", side_effect=[outcome]) as run,
    ):
        stopping = daemon.host_is_stopping()
    assert run.call_args.kwargs["timeout"] < daemon.STOP_TIMEOUT
    return stopping


@pytest.mark.parametrize("state", ["stopping", "running"])
def test_systemd_knows_whether_the_host_stops(state):
    answer = subprocess.CompletedProcess([], returncode=0, stdout=f"{state}\n")
    assert systemctl(answer) is (state == "stopping")


@pytest.mark.parametrize("failure", [OSError(2, "none"), subprocess.TimeoutExpired("systemctl", 1)])
def test_a_systemd_that_does_not_answer_says_nothing_about_the_host(failure):
    """At a shutdown its bus may be gone already; the goodbye must be said all the same."""
    assert systemctl(failure) is False


def test_nobody_listening_to_signs_of_life_is_no_failure(tmp_path, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "gone"))
    daemon.notify("READY=1")


@pytest.mark.parametrize(
    ("limits", "raised"),
    [
        ((1024, 524_288), (65_536, 524_288)),
        ((1024, 4096), (4096, 4096)),
        ((1024, resource.RLIM_INFINITY), (65_536, resource.RLIM_INFINITY)),
        ((100_000, 524_288), None),
    ],
)
def test_the_daemon_takes_the_descriptors_that_it_may_have(limits, raised):
    """The usual soft limit is for programs that use select(2)."""
    with (
        mock.patch.object(resource, "getrlimit", return_value=limits),
        mock.patch.object(resource, "setrlimit") as setrlimit,
    ):
        assert daemon.raise_descriptors() == (raised or limits)[0]
    calls = [mock.call(resource.RLIMIT_NOFILE, raised)] if raised else []
    assert setrlimit.call_args_list == calls


def test_settings_that_are_not_the_default_are_logged_with_their_source(tmp_path):
    configured = load({"socket": "/s"}, {"SWARMLET_LOG_LEVEL": "info"}, tmp_path / "none")
    with structlog.testing.capture_logs() as logs:
        daemon.log_settings(configured)
    assert [(entry["name"], entry["value"], entry["source"]) for entry in logs] == [
        ("socket", "/s", "flag"),
        ("log_level", "info", "environment"),
    ]


def test_starts_that_lead_to_nothing_are_held_back_more_and_more(tmp_path):
    """However they ended. One crash is mended at once; so is the next after a life of its own."""
    starts, now, pauses = daemon.StartCounter(tmp_path), 1000.0, []
    for _ in range(12):
        pauses.append(daemon.start_delay(starts.record(now)))
        now += pauses[-1] + 2
    assert pauses[:4] == [0, 0, 0, 1]
    assert pauses == sorted(pauses)
    assert pauses[-2:] == [daemon.LONGEST_PAUSE] * 2
    assert starts.record(now + daemon.STARTED_AFTER + daemon.LONGEST_PAUSE) == 0


def test_a_daemon_that_was_stopped_is_not_held_back(tmp_path):
    """An operator who has mended the cause starts it again."""
    starts = daemon.StartCounter(tmp_path)
    for _ in range(9):
        starts.record(time.monotonic())
    with (
        mock.patch.object(time, "sleep", side_effect=lambda _: os.kill(os.getpid(), 15)),
        pytest.raises(SystemExit),
    ):
        daemon.delay_start(starts)
    assert starts.record(time.monotonic()) == 0


@pytest.mark.parametrize(
    ("error", "lack"),
    [
        (RuntimeError("can't start new thread"), "threads"),
        (MemoryError(), "memory"),
        (OSError(errno.EMFILE, "Too many open files"), "open files"),
    ],
)
def test_what_the_machine_lacks_is_no_defect_of_the_daemon(error, lack):
    group = ExceptionGroup("", [KeyError("x"), ExceptionGroup("", [error])])
    told = daemon.exhausted_resource(group)
    assert told is not None
    assert lack in told.message
    assert daemon.exhausted_resource(ExceptionGroup("", [RuntimeError("a bug"), OSError()])) is None
