"""Backups delete only their own snapshots, and stop at restic's errors. restic is a fake."""

import json
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import trio
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.archive_stream import ReadFiles
from swarmlet.features.volumes.messages import RepositoryDamaged
from swarmlet.features.volumes.node import damage, downloads, files, restic, restic_output
from swarmlet.features.volumes.node.reading import BackupReader
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.records import BackupRecord, BackupSpec

from tests.unit.features.volumes.test_node_guards import node

__all__ = ["node"]

SECRET = b"RESTIC_PASSWORD=x"


class FakeRestic:
    """Stands in for the program. ``errors`` has the errors that a subcommand raises first."""

    def __init__(self):
        self.snapshots, self.errors, self.commands = {}, {}, []
        self.keeps_snapshots = True

    async def run(self, _program, command, *argv, **_):
        self.commands.append(command)
        if self.errors.get(command):
            raise self.errors[command].pop(0)
        if command == "snapshots":
            listed = [
                {"id": ident, "time": f"2026-01-01T00:00:0{n}Z", "tags": [tag]}
                for n, (ident, tag) in enumerate(self.snapshots.items())
            ]
            return json.dumps(listed).encode()
        if command == "backup" and self.keeps_snapshots:
            self.snapshots["new"] = "unchecked:data"
        elif command == "tag" and "new" in self.snapshots:
            self.snapshots["new"] = "volume:data"
        elif command == "forget":
            self.snapshots = {i: tag for i, tag in self.snapshots.items() if i not in argv}
        return b'{"id": "repository", "snapshot_id": "new"}'


@pytest.fixture
def program(monkeypatch):
    program = FakeRestic()
    monkeypatch.setattr(files, "run", program.run)
    monkeypatch.setattr(files, "require_program", mock.Mock())
    return program


@pytest.fixture
def repository(program, tmp_path):
    return restic.Repository(str(tmp_path / "restic"), SECRET, tmp_path / "cache")


async def back_up(node, *, last=None, secret=SECRET, **spec):
    backup = BackupSpec(repository=str(node.archive.with_name("restic")), pause=False, **spec)
    fields = {"secret": secret, "container": "c", "max_pause": 60, "last": last}
    return await node.handle(rpc.BackUpVolumes, backup=backup, inherits=False, **fields)


@pytest.mark.parametrize(
    ("snapshots", "expired", "remaining"),
    [
        ({"a": "volume:data", "b": "volume:data"}, {"a"}, {"b"}),
        ({"a": "unchecked:data", "mark": "confirms:a"}, set(), {"a", "mark"}),
        ({"a": "unchecked:data", "mark": "confirms:a"}, {"a"}, set()),
        ({"a": "unchecked:data", "b": "warm-up:data"}, set(), set()),
        ({"a": "unchecked:other", "b": "warm-up:other", "c": "nightly"}, set(), {"a", "b", "c"}),
    ],
    ids=["expired", "confirmed", "confirmed-and-expired", "unfinished", "foreign"],
)
async def test_retention_deletes_only_expired_backups_and_its_own_unfinished_snapshots(
    program, repository, snapshots, expired, remaining
):
    program.snapshots = snapshots
    await repository.forget(["data"], await repository.backups(), expired)
    assert set(program.snapshots) == remaining


async def test_a_repository_that_cannot_be_opened_is_not_created_anew(node, program):
    program.errors["cat"] = [files.ProgramFailed("wrong password or no key found", 1)]
    with pytest.raises(FailedPrecondition, match="wrong password"):
        await back_up(node)
    assert "init" not in program.commands


@pytest.mark.parametrize(
    ("place", "secret"), [("/b ", SECRET), ("/b", b"RESTIC_PASSWORD=$PASSWORD")]
)
async def test_a_mistyped_location_or_password_creates_no_repository(
    program, tmp_path, place, secret
):
    absence = "unable to open config file: stat /b/config: no such file or directory"
    program.errors["cat"] = [files.ProgramFailed("", 1, absence)]
    repository = restic.Repository(place, secret, tmp_path)
    with pytest.raises(FailedPrecondition, match="no repository was created"):
        await repository.open(create=True)
    assert "init" not in program.commands
    assert await repository.open(create=True)  # one that exists


async def test_the_advice_to_restart_the_clusters_backups_includes_their_location(
    program, tmp_path
):
    with pytest.raises(FailedPrecondition, match="anew: swarmlet backup enable '/my place'"):
        await restic.Repository("/my place/volumes", SECRET, tmp_path).open_known("another")


async def test_a_backup_secret_without_a_password_is_refused(node, program):
    with pytest.raises(FailedPrecondition, match="RESTIC_PASSWORD"):
        await back_up(node, secret=b"AWS_ACCESS_KEY_ID=a")
    assert not program.commands


async def test_a_backup_that_the_repository_does_not_list_fails_and_expires_nothing(node, program):
    program.snapshots, program.keeps_snapshots = {"a": "volume:data", "b": "volume:data"}, False
    with pytest.raises(FailedPrecondition, match="does not list the new snapshot"):
        await back_up(node, keep=1)
    assert set(program.snapshots) == {"a", "b"}


async def test_a_backup_without_a_pause_is_retried_only_if_files_vanished(node, program):
    program.errors["backup"] = [files.ProgramFailed("a file vanished", restic.INCOMPLETE)]
    assert (await back_up(node)).record.backup_id == "new"
    program.errors["backup"] = [files.ProgramFailed("the store is full", 1)]
    with pytest.raises(FailedPrecondition, match="the store is full"):
        await back_up(node)


async def test_a_backup_succeeds_with_a_warning_if_expired_ones_cannot_be_deleted(node, program):
    program.snapshots = {"old": "volume:data"}
    program.errors["forget"] = [files.ProgramFailed("repository is already locked", 1)]
    last = BackupRecord(repository="/restic", repository_id="repository", backup_id="old")
    reply = await back_up(node, last=last, keep=1)
    assert reply.record.backup_id == "new"
    assert "older ones may stay until the next backup" in reply.warnings[-1]


async def test_no_restic_snapshot_is_saved_if_the_command_before_the_backup_fails(node, program):
    node.engine.exit_code = 1
    with pytest.raises(FailedPrecondition, match="ended with status 1"):
        await back_up(node, command="dump")
    assert not program.snapshots


async def test_switching_to_a_repository_with_older_backups_expires_none_of_them(node, program):
    program.snapshots = {"a": "volume:data", "b": "volume:data"}
    last = BackupRecord(repository="/former", repository_id="former", backup_id="z")
    await back_up(node, last=last, is_new=True, keep=1)
    assert set(program.snapshots) == {"a", "b", "new"}


async def test_a_restore_with_restic_does_not_start_on_a_nearly_full_disk(
    repository, tmp_path, monkeypatch
):
    monkeypatch.setattr(files, "run", mock.AsyncMock(return_value=b" --sparse "))
    monkeypatch.setattr(files, "RESERVE", 1 << 60)
    with pytest.raises(FailedPrecondition, match="it would leave less than"):
        await repository.restore(restic.Backup("a", 0, ("data",), None), ["data"], tmp_path)


async def test_a_restore_fails_if_a_sparse_file_comes_back_too_short(
    repository, tmp_path, monkeypatch
):
    async def old_restic(*argv, **_):
        if argv[0] == "bash":
            (tmp_path / "data/huge").write_text("only the head")
        return json.dumps({"total_size": 1 << 60, "path": "/data/huge", "size": 1 << 60}).encode()

    monkeypatch.setattr(files, "run", old_restic)
    with pytest.raises(FailedPrecondition, match="could not be written in full"):
        await repository.restore(restic.Backup("a", 0, ("data",), None), ["data"], tmp_path)


async def test_a_restore_takes_its_own_volumes_latest_backup_from_a_shared_repository(
    node, program, monkeypatch
):
    program.snapshots = {"own": "volume:data", "newer": "volume:other"}
    restored = []

    async def restore(_repository, backup, _names, folder):
        restored.append(backup.id)
        (folder / "data/_data").mkdir(parents=True)
        return []

    monkeypatch.setattr(restic.Repository, "restore", restore)
    backup = BackupSpec(repository=str(node.archive.with_name("restic")))
    listed = (await node.server.handle(rpc.ListBackups("data", backup, SECRET))).backups
    await node.handle(rpc.FetchVolumes, backup=backup, secret=SECRET)
    assert [entry.id for entry in listed] == restored == ["own"]


async def test_a_backup_whose_command_partly_failed_lets_no_older_backup_expire(node, program):
    program.snapshots = {"old": "volume:data"}
    last = BackupRecord(repository="/restic", repository_id="repository", backup_id="old")
    node.engine.wait_exit_code = mock.AsyncMock(side_effect=[0, 113])  # the probe, the command
    reply = await back_up(node, last=last, keep=1, command="dump; unlock")
    assert (set(program.snapshots), reply.has_failed_part) == ({"old", "new"}, True)


async def test_a_backup_that_restic_could_not_read_is_not_reported_as_intact(
    repository, monkeypatch
):
    async def skipping_restic(*_, warn, **__):
        warn('Ignoring "aaaaaaaa": failed to load snapshot aaaaaaaa: Access Denied.\n')
        return b""

    monkeypatch.setattr(files, "run", skipping_restic)
    findings = restic_output.findings("blob 7a74 not found in index")
    with pytest.raises(FailedPrecondition, match="a backup cannot be read"):
        await damage.Inspector(repository).damaged(["aaaaaaaa"], findings)


def failure(errors):
    return files.ProgramFailed(errors, 1, errors)


UNINDEXED = "blob 7a74 not found in index"


async def test_a_backup_that_the_store_refuses_to_give_out_is_not_reported_as_damaged(
    program, repository
):
    program.errors["stats"] = [failure("Load(<data/7a74>, 0, 0) failed: Access Denied.")]
    with pytest.raises(files.ProgramFailed, match="Access Denied"):
        await damage.Inspector(repository).damaged(["a"], restic_output.findings(UNINDEXED))


async def test_a_search_for_damage_that_finds_none_raises_the_error_of_the_failed_read(
    repository, tmp_path
):
    work_folder = partial(nullcontext, tmp_path)
    with pytest.raises(files.ProgramFailed, match="too many open files"):
        await damage.find_damaged(repository, failure("too many open files"), ["a"], work_folder)


@pytest.mark.parametrize("found", [[], [UNINDEXED]], ids=["no damage", "damage elsewhere"])
async def test_a_failed_read_of_a_whole_backup_keeps_its_own_error(
    program, repository, tmp_path, found
):
    program.snapshots = {"a": "volume:data"}
    program.errors["check"] = list(map(failure, found))
    reader = BackupReader(repository, "data", partial(nullcontext, tmp_path))
    backup = await reader.choose("", for_restore=True)
    with pytest.raises(files.ProgramFailed, match="too many open files"):
        async with reader.explaining(backup):
            raise failure("too many open files")
    assert "check" in program.commands


async def test_a_manager_that_cannot_read_a_report_of_damage_gets_a_plain_error(
    node, program, monkeypatch
):
    program.snapshots = {"a": "volume:data"}
    program.errors = {command: [failure(UNINDEXED)] for command in ("check", "stats")}
    restore = mock.AsyncMock(side_effect=failure(UNINDEXED))
    monkeypatch.setattr(restic.Repository, "restore_path", restore)
    backup = BackupSpec(repository=str(node.archive.with_name("restic")))
    request = ReadFiles(name="data", backup=backup, secret=SECRET, path="file", contents=False)
    stream = mock.AsyncMock(wait_closed=trio.sleep_forever)
    with pytest.raises(RepositoryDamaged):
        await downloads.send_files(node.server._storage, request, stream)
    stream.send.assert_not_called()


@pytest.mark.parametrize(
    ("anew", "said"),
    [("swarmlet volume backup data", "wrong password"), ("", "a password of the cluster")],
    ids=["a user's", "the cluster's"],
)
async def test_a_refused_password_is_blamed_on_the_store_only_if_no_user_has_typed_it(
    program, repository, tmp_path, anew, said
):
    (tmp_path / "restic/keys").mkdir(parents=True)
    (tmp_path / "restic/keys" / ("a" * 64)).touch()
    program.errors["cat"] = [failure("Fatal: wrong password or no key found")]
    with pytest.raises(restic.WrongPassword, match=said):
        await repository.open_known("repository", anew=anew)
