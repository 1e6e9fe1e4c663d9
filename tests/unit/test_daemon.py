"""The daemon's use of systemd and process limits, whose failures must not stop it."""

import errno
import os
import resource
import subprocess
import time
from unittest import mock

import pytest
import trio
from swarmlet import daemon
from swarmlet.config import load
from swarmlet.model.objects import HostShutdown

from tests.logs import capture_logs


async def host_shutdown(outcome: object) -> HostShutdown | None:
    """Return ``host_shutdown()`` for the given result or exception of systemctl."""
    with (
        mock.patch.object(trio.Path, "exists", mock.AsyncMock(return_value=True)),
        mock.patch.object(trio, "run_process", mock.AsyncMock(side_effect=outcome)),
    ):
        return await daemon.host_shutdown()


STOPS = " 412 swarmletd.service stop running\n 413 shutdown.target start waiting\n"


@pytest.mark.parametrize(
    ("jobs", "expected"),
    [
        ("", None),
        ("412 swarmletd.service restart running\n", None),
        ("412 swarmletd.service stop running\n9 reboot.target stop waiting\n", None),
        (STOPS + "1300 reboot.target start waiting\n", HostShutdown.REBOOT),
        (STOPS + "1300 kexec.target start waiting\n", HostShutdown.REBOOT),
        (STOPS + "1300 poweroff.target start waiting\n", HostShutdown.POWER_OFF),
    ],
)
async def test_the_jobs_of_systemd_tell_a_reboot_from_a_power_off_and_a_restart(jobs, expected):
    answer = subprocess.CompletedProcess([], returncode=0, stdout=jobs.encode())
    assert await host_shutdown([answer]) is expected


async def test_a_reboot_is_noticed_although_systemctl_is_slow_and_fails_once(autojump_clock):
    answers = [(1, b""), (0, b"1 reboot.target start waiting")]

    async def answer_slowly(command, **_):
        await trio.sleep(25)
        return subprocess.CompletedProcess(command, *answers.pop(0))

    with mock.patch.object(daemon, "notify") as notify:
        assert await host_shutdown(answer_slowly) is HostShutdown.REBOOT
    notify.assert_called_once_with("EXTEND_TIMEOUT_USEC=180000000")


async def test_a_missing_systemctl_does_not_count_as_a_host_shutdown():
    assert await host_shutdown(OSError(2, "none")) is None


async def test_a_systemctl_that_hangs_does_not_keep_the_daemon_from_stopping(autojump_clock):
    async def hang(*_arguments, **_options):
        await trio.sleep_forever()

    assert await host_shutdown(hang) is None


def test_a_missing_systemd_notify_socket_is_no_failure(tmp_path, monkeypatch):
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
def test_the_daemon_raises_its_descriptor_limit_within_the_hard_limit(limits, raised):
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
    with capture_logs() as logs:
        daemon.log_settings(configured)
    assert [(entry["name"], entry["value"], entry["source"]) for entry in logs] == [
        ("socket", "/s", "flag"),
        ("log_level", "info", "environment"),
    ]


def test_repeated_quick_restarts_are_delayed_more_and_more(tmp_path):
    """The first restarts have no delay, and a long enough run resets it."""
    starts, now, pauses = daemon.StartCounter(tmp_path), 1000.0, []
    for _ in range(12):
        pauses.append(daemon.start_delay(starts.record(now)))
        now += pauses[-1] + 2
    assert pauses[:4] == [0, 0, 0, 1]
    assert pauses == sorted(pauses)
    assert pauses[-2:] == [daemon.LONGEST_PAUSE] * 2
    assert starts.record(now + daemon.STARTED_AFTER + daemon.LONGEST_PAUSE) == 0


def test_stopping_the_daemon_resets_its_start_delay(tmp_path):
    """An operator who has fixed the cause can start it again at once."""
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
def test_exhausted_machine_resources_are_not_reported_as_bugs(error, lack):
    group = ExceptionGroup("", [KeyError("x"), ExceptionGroup("", [error])])
    exhausted = daemon.exhausted_resource(group)
    assert exhausted is not None
    assert lack in exhausted.message
    assert daemon.exhausted_resource(ExceptionGroup("", [RuntimeError("a bug"), OSError()])) is None
