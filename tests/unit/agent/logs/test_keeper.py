"""The archive of ended tasks' logs: when a log is copied, and which logs are deleted."""

import os
import random
import stat
from pathlib import Path
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.logs import archive, files
from swarmlet.agent.logs.keeper import PROBE_NAME
from swarmlet.model.logs.lines import GapReason
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import Driver
from swarmlet.runtime.clock import SECOND

from tests.fakes.fake_engine import Dropped
from tests.fakes.logging_node import START, at, logging_node
from tests.waiting import eventually

KIB = 1024


@pytest.fixture
async def machine(tmp_path):
    async with logging_node(tmp_path) as node:
        yield node


@pytest.fixture
async def node(machine):
    async with machine.daemon():
        yield machine


def texts(node, task):
    path = node.archive.path(task.task_id)
    blocks = files.list_blocks(path)
    return [entry.text for block in blocks for entry in files.read_block(path, block)]


def losses(node):
    return {(gap.origin.service_name, gap.reason) for gap in node.archive.gaps}


def noise(kib, seconds=1):
    """Lines that do not compress."""
    rng = random.Random(kib)
    return [(seconds, rng.randbytes(KIB).replace(b"\n", b" ") + b"\n") for _ in range(kib)]


async def test_a_removed_tasks_log_is_in_a_file_that_only_root_reads(node):
    task = await node.run_and_remove("web", (1, "one"), (2, b"no end"))
    assert not node.has_container(task)
    assert texts(node, task) == [b"one\n", b"no end"]
    path = node.archive.path(task.task_id)
    assert [stat.S_IMODE(p.stat().st_mode) for p in (path, path.parent)] == [0o600, 0o700]


async def test_a_successor_starts_while_the_log_of_its_predecessor_is_copied(node):
    old, release = await node.start(), trio.Event()
    node.write(old, 1, "last words")
    with node.engine.fault("GET .*/logs", release.wait):
        node.unassign(old)
        await node.start()
        assert node.has_container(old)
        release.set()
    await eventually(lambda: not node.has_container(old))
    assert texts(node, old) == [b"last words\n"]


async def test_a_daemon_that_stops_during_a_copy_repeats_it_after_its_start(machine):
    async with machine.daemon():
        task = await machine.start()
        machine.write(task, 1, "one")
        with machine.engine.fault("GET .*/logs", trio.sleep_forever):
            machine.unassign(task)
            await eventually(lambda: machine.engine.count("GET .*/logs"))
    leftover = machine.directory / "logs" / "other.log.tmp"
    leftover.parent.mkdir()
    leftover.write_bytes(b"half")
    async with machine.daemon():
        await eventually(lambda: not machine.has_container(task))
        assert texts(machine, task) == [b"one\n"]
        assert not leftover.exists()


async def test_a_log_survives_a_prune_of_its_ended_container(node):
    task = await node.start()
    node.write(task, 1, "crash")
    node.engine.end(node.engine.of(task.task_id)["Id"], 1)
    await eventually(lambda: task.task_id in node.archive.logs)
    node.engine._remove(node.engine.of(task.task_id))
    await node.remove(task)
    assert (texts(node, task), losses(node)) == ([b"crash\n"], set())


async def test_a_running_container_that_is_removed_by_hand_leaves_a_gap(node):
    task = await node.start()
    node.engine._remove(node.engine.of(task.task_id))
    await eventually(lambda: losses(node))
    assert losses(node) == {("web", GapReason.CONTAINER_REMOVED)}


async def test_a_log_keeps_its_stack_if_the_last_assignment_has_no_labels(node):
    task = await node.start("shop_web", stack="shop")
    node.rig.assign(replace(task, desired=TaskState.REMOVE, service_labels={}))
    await eventually(lambda: not node.has_container(task))
    assert node.archive.logs[task.task_id].origin.stack == "shop"


async def test_a_container_is_removed_even_if_its_log_always_breaks_off(node):
    def drop():
        raise Dropped

    with node.engine.fault("GET .*/logs", drop):
        await node.run_and_remove("web", (1, "one"))
    assert losses(node) == {("web", GapReason.UNREADABLE)}


@pytest.mark.parametrize("width", [1, 1000])
async def test_only_the_end_of_a_large_log_is_kept(node, width):
    node.configure(task_size=256 * KIB)
    lines = [(n / 100, f"{n:0{width}}") for n in range(900_000 // (width + 64))]
    task = await node.run_and_remove("web", *lines)
    kept = texts(node, task)
    assert kept == [f"{text}\n".encode() for _, text in lines[-len(kept) :]]
    assert 200 * KIB < sum(len(text) + 64 for text in kept) <= 256 * KIB
    (gap,) = node.archive.logs[task.task_id].gaps
    assert gap.reason is GapReason.TRIMMED
    assert gap.last == at(lines[-len(kept) - 1][0])


async def test_a_flooding_service_loses_its_own_logs_first(node):
    node.configure(node_size=512 * KIB)
    quiet = await node.run_and_remove("quiet", (1, "older than the flood"))
    floods = [await node.run_and_remove("flood", *noise(200, 2 + n)) for n in range(4)]
    assert set(node.archive.logs) == {task.task_id for task in (quiet, *floods[2:])}
    assert sum(path.stat().st_size for path in (node.directory / "logs").iterdir()) <= 512 * KIB
    assert losses(node) == {("flood", GapReason.EVICTED)}


async def test_many_short_jobs_stay_within_the_limit_of_files(node, monkeypatch):
    monkeypatch.setattr(archive, "MAX_LOGS", 3)
    large = await node.run_and_remove("db", *noise(50))
    jobs = [await node.run_and_remove("job", (2 + n, "done")) for n in range(5)]
    assert set(node.archive.logs) == {task.task_id for task in (large, *jobs[3:])}
    (gap,) = node.archive.gaps
    assert (gap.first, gap.last) == (at(2), at(4))


async def test_logs_expire_and_their_times_are_recorded_across_a_restart(machine):
    async with machine.daemon():
        old = await machine.run_and_remove("web", (1, "old"))
        new = await machine.run_and_remove("web", (100, "new"))
    async with machine.daemon():
        machine.configure(retention=50 * SECOND)
        await eventually(lambda: not machine.archive.path(old.task_id).exists())
    async with machine.daemon():
        assert set(machine.archive.logs) == {new.task_id}
        assert [(gap.reason, gap.last) for gap in machine.archive.gaps] == [("expired", at(1))]


@pytest.mark.parametrize(("ahead_at_end", "ahead_later"), [(0, 365), (365, 0)])
async def test_log_retention_is_not_affected_by_clock_jumps(
    tmp_path, nursery, autojump_clock, monkeypatch, ahead_at_end, ahead_later
):
    day, days_ahead = 86_400, ahead_at_end
    monkeypatch.setattr(archive, "CHECK_INTERVAL", day)
    monkeypatch.setattr(trio.to_thread, "run_sync", mock.AsyncMock(return_value=0))

    def now():
        return (START + int(trio.current_time()) + days_ahead * day) * SECOND

    logs = archive.LogArchive(tmp_path / "logs", lambda _: False, clock=now)
    nursery.start_soon(logs.run)
    await logs.loaded.wait()
    await logs.add(files.ArchivedLog(origin=mock.Mock(task_id="t"), ended_at=now()), 1)
    days_ahead = ahead_later
    await trio.sleep(6.5 * day)
    assert list(logs.logs) == ["t"]
    await trio.sleep(2 * day)
    assert not logs.logs


async def test_a_retention_of_zero_deletes_logs_and_reads_no_more(node):
    await node.run_and_remove("web", (1, "private"))
    node.configure(retention=0)
    await eventually(lambda: not list((node.directory / "logs").glob("*.log")))
    reads = node.engine.count("GET .*/logs")
    await node.run_and_remove("db", (2, "private"))
    assert (node.archive.logs, node.engine.count("GET .*/logs")) == ({}, reads)
    assert losses(node) == {("web", GapReason.NOT_KEPT), ("db", GapReason.NOT_KEPT)}


async def test_archived_logs_are_deleted_when_the_disk_is_nearly_full(node, monkeypatch):
    await node.run_and_remove("old", (1, "one"))
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1, 1, 1000, 99, 99, *[0] * 5)))
    task = await node.run_and_remove("new", (2, "two"))
    assert not node.has_container(task)
    assert [path.name for path in (node.directory / "logs").iterdir()] == ["deleted"]
    assert losses(node) == {("old", GapReason.DISK_FULL), ("new", GapReason.DISK_FULL)}


async def test_a_huge_log_on_a_small_disk_keeps_its_tail_and_evicts_no_other_log(node, monkeypatch):
    def statvfs(_):
        free = 1024 * KIB - sum(path.stat().st_size for path in node.directory.glob("logs/*"))
        return os.statvfs_result((1, 1, 1024 * KIB, free, free, *[0] * 5))

    monkeypatch.setattr(os, "statvfs", statvfs)
    quiet = await node.run_and_remove("quiet", (1, "one"))
    flood = await node.run_and_remove("flood", *noise(1500), (2, "last words"))
    assert (texts(node, quiet), texts(node, flood)[-1]) == ([b"one\n"], b"last words\n")


async def test_a_damaged_file_does_not_hide_the_others(machine):
    async with machine.daemon():
        damaged = await machine.run_and_remove("web", (1, "one"))
        whole = await machine.run_and_remove("web", (2, "two"))
    os.truncate(machine.archive.path(damaged.task_id), 30)
    async with machine.daemon():
        assert set(machine.archive.logs) == {whole.task_id}


async def test_a_node_that_leaves_copies_no_logs(node):
    node.keeper.stop()
    await node.run_and_remove("web", (1, "one"))
    assert not await trio.Path(node.directory / "logs").exists()


def log_config(node, task):
    return node.engine.of(task.task_id)["HostConfig"]["LogConfig"]


async def test_tasks_get_default_log_rotation_and_the_engine_is_probed_only_once(node):
    tasks = [await node.start(slot=slot) for slot in (1, 2)]
    expected = {"Type": "json-file", "Config": {"max-size": "10485760", "max-file": "5"}}
    assert [log_config(node, task) for task in tasks] == [expected] * 2
    assert node.engine.count("POST /containers/create") == 3
    assert PROBE_NAME not in [Path(c["Name"]).name for c in node.engine.containers.values()]


@pytest.mark.parametrize(
    ("driver", "options"), [("json-file", {"max-size": "1g"}), ("journald", {}), ("local", {})]
)
async def test_the_engines_log_settings_are_left_alone(node, driver, options):
    node.engine.log_driver, node.engine.log_options = driver, options
    assert log_config(node, await node.start()) == {"Type": driver, "Config": options}


@pytest.mark.parametrize(
    ("driver", "size", "files"),
    [
        (Driver(name="json-file"), "10485760", "5"),
        (Driver(options={"tag": "x"}), "10485760", "5"),
        (Driver(options={"max-file": "2"}), "26214400", "2"),
    ],
)
async def test_log_settings_without_a_size_get_the_limit(node, driver, size, files):
    options = {**driver.options, "max-size": size, "max-file": files}
    task = await node.start(log_driver=driver)
    assert log_config(node, task) == {"Type": "json-file", "Config": options}


@pytest.mark.parametrize("driver", [Driver(name="local"), Driver(options={"max-size": "1g"})])
async def test_a_services_log_settings_are_left_alone(node, driver):
    task = await node.start(log_driver=driver)
    assert log_config(node, task) == {"Type": driver.name, "Config": driver.options}
