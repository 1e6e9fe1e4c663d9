"""The files of the audit log, and the filters of its entries."""

import datetime as dt
import shutil

import pytest
import trio
from swarmlet.obs import audit_log
from swarmlet.obs.audit_entry import AuditEntry, AuditQuery, AuditResult
from swarmlet.obs.audit_log import AuditLog, AuditSeries

from tests.logs import capture_logs

CHANGES = AuditSeries.ADMIN_CHANGES


def entry(second, **fields):
    time = dt.datetime.fromtimestamp(second, dt.UTC)
    return AuditEntry(**{"time": time, "action": "service.update", "result": "ok", **fields})


def read(log, **query):
    with log.snapshot() as snapshot:
        return [snapshot.read(position) for position in snapshot.find(AuditQuery(**query))]


def seconds(log, **query):
    return [found.time.timestamp() for found in read(log, **query)]


@pytest.fixture
def log(tmp_path):
    return AuditLog(tmp_path / "audit")


async def test_entries_are_read_in_the_order_of_time_whenever_they_ended(log):
    log.begin(entry(3, result=AuditResult.RUNNING))
    log.end(entry(4), CHANGES)
    log.end(entry(1), CHANGES)
    log.end(entry(2), AuditSeries.REFUSALS)
    assert seconds(log) == [1, 2, 3, 4]
    assert seconds(log, last=2) == [3, 4]
    assert seconds(log, since=2, until=3) == [2, 3]
    assert seconds(log, results=(AuditResult.RUNNING,)) == [3]


def test_rotation_drops_the_oldest_entries_but_an_open_snapshot_still_reads_them(log, monkeypatch):
    monkeypatch.setattr(audit_log, "FILE_BYTES", 500)
    log.end(entry(1), CHANGES)
    with log.snapshot() as snapshot:
        for second in range(2, 200):
            log.end(entry(second), CHANGES)
        assert [snapshot.read(position) for position in snapshot.find(AuditQuery())] == [entry(1)]
    assert sum(path.stat().st_size for path in log.directory.iterdir()) <= 8 * 500
    assert seconds(log) == list(range(200 - len(read(log)), 200))


def test_a_request_that_a_crash_interrupted_is_kept_once_with_an_unknown_result(log):
    log.begin(entry(1))
    log.begin(finished := entry(2))
    log.end(finished, CHANGES)
    for _ in range(2):
        assert [found.result for found in read(AuditLog(log.directory))] == ["unknown", "ok"]


def test_a_partly_written_line_does_not_affect_other_entries(log):
    log.end(entry(1), CHANGES)
    with (log.directory / "changes.jsonl").open("ab") as file:
        file.write(b'{"Time":"19\xff\0\0')
    log.end(entry(2), CHANGES)
    assert seconds(log) == [1, 2]


def test_the_log_is_private_and_continues_after_its_deletion(log):
    log.end(entry(1), CHANGES)
    shutil.rmtree(log.directory)
    log.end(entry(2), CHANGES)
    assert seconds(log) == [2]
    assert log.directory.stat().st_mode & 0o777 == 0o700


def test_outside_a_cluster_entries_go_only_to_the_daemons_log(tmp_path):
    log = AuditLog(tmp_path / "audit", has_files=lambda: False)
    with capture_logs() as lines:
        join = entry(1, action="swarm.join")
        assert log.begin(join)
        log.end(join, CHANGES)
    assert "swarm.join" in lines[0]["entries"]
    assert not log.directory.exists()


def test_a_failed_write_fails_new_requests_until_the_waiting_entries_are_written(log):
    log.end(entry(1), AuditSeries.CLIENT_CHANGES)
    (log.directory / "changes.jsonl").mkdir()
    log.end(entry(2), CHANGES)
    assert not log.begin(entry(3))
    (log.directory / "changes.jsonl").rmdir()
    assert log.begin(entry(4))
    assert seconds(log, results=("ok",))[:2] == [1, 2]


async def test_batched_entries_are_written_after_a_delay_and_at_shutdown(log, autojump_clock):
    path = log.directory / "changes.jsonl"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(log.run)
        await trio.sleep(1)
        log.end(entry(1), CHANGES)
        assert not path.exists()
        await trio.sleep(1)
        assert path.read_text().count("\n") == 1
        log.end(entry(2), CHANGES)
        nursery.cancel_scope.cancel()
    assert path.read_text().count("\n") == 2


async def test_the_daemons_log_gets_every_change_and_few_refusals(log, mock_clock):
    with capture_logs() as lines:
        for second in range(100):
            log.end(entry(second, result="refused"), AuditSeries.REFUSALS)
            log.end(entry(second), CHANGES)
    text = "".join(line["entries"] for line in lines)
    assert (text.count('"ok"'), text.count('"refused"')) == (100, 20)


@pytest.mark.parametrize(
    ("query", "matches"),
    [
        ({"clients": ("ann",)}, True),
        ({"clients": ("an", "")}, False),
        ({"actions": ("container",)}, True),
        ({"actions": ("cp", "exec")}, True),
        ({"actions": ("container.cp",)}, True),
        ({"actions": ("container.c",)}, False),
        ({"objects": ("shop_web",)}, True),
        ({"objects": ("shop",)}, False),
        ({"stacks": ("shop",), "results": ("refused",)}, False),
    ],
)
def test_filters_compare_whole_names(query, matches):
    copy = entry(
        1, user="root", login="ann", action="container.cp.out", object="shop_web.1.t1", stack="shop"
    )
    assert AuditQuery(**query).matches(copy) is matches
