"""The mark of a backup without a pause, with real files, restic and tar."""

import tarfile
from unittest import mock

import pytest
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import capture, files
from swarmlet.features.volumes.node.older_backups import with_likely_mark
from swarmlet.features.volumes.node.restic import Snapshot, backups_among
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes import unpaused
from swarmlet.model.volumes.records import BackupSpec, Unpaused
from swarmlet.runtime.clock import SECOND

from tests.needs import needs
from tests.unit.features.volumes.test_backups import node, with_restic  # noqa: F401 - a fixture

DUMPING = {"pause": False, "command": "dump"}


@pytest.fixture
def running(node):  # noqa: F811 - the fixture
    """A node on which a task can write to the volume."""
    writers = mock.AsyncMock(return_value=[{}])
    methods = {"writers": writers, "require_only_tasks": mock.AsyncMock()}
    with mock.patch.multiple(capture.VolumeStorage, **methods):
        yield node


def writing(node):  # noqa: F811 - not the fixture
    """Keep changing the volume's file while a program reads it."""
    run = files.run

    async def run_beside_writer(*argv, **options):
        if "backup" not in argv and "--create" not in argv:
            return await run(*argv, **options)
        loop = f"for i in $(seq 2000); do echo row >>{node.file}; sleep 0.01; done"
        script = f'echo row >>{node.file}; ({loop}) >/dev/null 2>&1 & "$@"; s=$?; kill $!; exit $s'
        return await run("sh", "-c", script, "sh", *argv, **options)

    return mock.patch.object(files, "run", run_beside_writer)


async def verdicts(running, **spec):
    common = running._common(**spec)
    request = rpc.ListBackups("data", common["backup"], common["secret"])
    listed = (await running.server.handle(request)).backups
    return [unpaused.judge(backup, ["data"], spec.get("command", "")) for backup in listed]


@needs("restic")
async def test_the_mark_tells_a_busy_database_from_a_dump_that_was_just_written(running):
    running.file.write_text("a new dump")
    assert (await running.back_up(**DUMPING)).record.unpaused is Unpaused.UNCHANGED
    with writing(running):
        assert (await running.back_up(**DUMPING)).record.unpaused is Unpaused.ONLY_DUMP
    # The stored mark counts, also where no service has the command any more.
    with pytest.raises(FailedPrecondition, match="only a dump"):
        await running.fetch()


@needs("restic")
async def test_a_backup_whose_last_tags_could_not_be_set_counts_as_changed(running):
    async def locked(argv, run):
        if argv[0] in {"tag", "forget"}:
            raise files.ProgramFailed("repository is already locked", 1)
        return await run()

    with with_restic(locked):
        assert (await running.back_up(**DUMPING)).record.unpaused is Unpaused.ONLY_DUMP


@needs("restic")
async def test_a_backup_without_the_tag_is_judged_by_its_times_and_the_services_command(running):
    with mock.patch.object(capture, "_unpaused_tags", return_value=[]):
        await running.back_up(**DUMPING)
        assert await running.fetch(**DUMPING), "it holds only a dump"
        with writing(running):
            await running.back_up(**DUMPING)
    assert await verdicts(running, pause=False) == [Unpaused.CHANGING] * 2
    with pytest.raises(FailedPrecondition, match="only a dump"):
        await running.fetch(**DUMPING)


async def test_a_tar_file_has_the_mark_and_no_further_entry(running, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "SETTLE_TIME", SECOND // 2)
    running.file.write_text("a dump that has not settled")
    quiet = {"repository": str(tmp_path / "quiet.tar"), **DUMPING}
    busy = {"repository": str(tmp_path / "busy.tar"), **DUMPING}
    await running.back_up(**quiet)
    with writing(running):
        await running.back_up(**busy)
    assert await verdicts(running, **quiet) == [Unpaused.UNCHANGED]
    assert await running.fetch(**quiet)
    with pytest.raises(FailedPrecondition, match="only a dump"):
        await running.fetch(repository=busy["repository"])
    with tarfile.open(busy["repository"]) as archive:
        assert archive.getnames() == ["data/_data", "data/_data/file"]


@pytest.mark.parametrize(
    ("began", "parent", "is_marked", "is_open"),
    [
        pytest.param(15, "", True, False, id="the first without a pause"),
        pytest.param(15, "earlier", True, False, id="a later one without a pause"),
        pytest.param(15, "gone", False, True, id="paused by 0.5, or after an expired backup"),
        pytest.param(25, "", False, False, id="paused by 0.6"),
    ],
)
def test_an_older_snapshot_that_began_while_files_were_read_had_no_pause(
    began, parent, is_marked, is_open
):
    tags = ["volume:data", f"read:{10 * SECOND}-{20 * SECOND}"]
    earlier = Snapshot("earlier", "1970-01-01T00:00:01Z", ["volume:data"])
    snapshot = Snapshot("own", f"1970-01-01T00:00:{began}Z", tags, parent=parent)
    _, backup = backups_among([earlier, snapshot])
    assert (bool(backup.unpaused), backup.may_be_unpaused) == (is_marked, is_open)
    # What the snapshot leaves open, the service's setting decides.
    for pause, expected in ((True, is_marked), (False, is_marked or is_open)):
        marked = with_likely_mark(backup, BackupSpec(repository="", pause=pause))
        assert bool(marked.unpaused) is expected


def test_a_declared_database_needs_no_command_to_be_kept_from_such_files():
    backup = rpc.ListedBackup("1", 0, ("data",), unpaused=rpc.UnpausedRead(("data",), False))
    assert unpaused.judge(backup, ["data"], "", is_database=True) is Unpaused.ONLY_DUMP
