"""Real restic before an S3 server that refuses, fails, stalls, cuts answers and loses files."""

import datetime as dt
import errno
import json
import os
import subprocess
from contextlib import nullcontext, suppress
from unittest import mock

import pytest
import trio
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import RepositoryDamaged
from swarmlet.features.volumes.node import files, quiesce, restic, restic_output, s3, vacancy
from swarmlet.features.volumes.node.commands import CommandOutcome
from swarmlet.model.cron import NEVER
from swarmlet.model.volumes.checks import SHARES
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND

from tests.cases import few_of
from tests.fakes.s3 import Fault, Misbehaviour, serving
from tests.needs import needs
from tests.unit.features.volumes.store_rig import SECRET, Rig, contents
from tests.unit.features.volumes.test_backups import with_restic

pytestmark = needs("restic")

REFUSES, FAILS, STALLS, CUTS, LOSES, DENIES = Misbehaviour

#: Each kind of request that a backup makes if an older one expires.
REQUESTS = [
    *((method, "config") for method in ("HEAD", "GET")),
    *((method, "keys") for method in ("LIST", "GET")),
    *(
        (method, part)
        for part in ("locks", "snapshots", "index", "data")
        for method in ("LIST", "GET", "PUT", "DELETE")
        if (method, part) != ("GET", "locks")
    ),
]
FAULTS = [
    (misbehaviour, method, part, "from the start")
    for method, part in REQUESTS
    for misbehaviour in (REFUSES, FAILS, STALLS, CUTS, LOSES)
    if misbehaviour is not LOSES or method in {"GET", "PUT"}
]
# A fault from the start ends the backup before its prune, which deletes what it does not see used.
FAULTS += [
    (misbehaviour, method, part, "from the prune")
    for method in ("LIST", "GET")
    for part in ("snapshots", "index", "data")
    for misbehaviour in (REFUSES, CUTS)
]
#: Each misbehaviour, where it is most likely to cost data.
SAMPLE = [
    *((LOSES, "PUT", part, "from the start") for part in ("data", "index", "snapshots")),
    (FAILS, "DELETE", "index", "from the start"),
    (STALLS, "PUT", "data", "from the start"),
    (REFUSES, "GET", "snapshots", "from the prune"),
    (CUTS, "LIST", "snapshots", "from the prune"),
]


@pytest.fixture
async def empty(tmp_path, monkeypatch):
    """A node, and a store without a bucket."""
    monkeypatch.setattr(files, "SETTLE_TIME", 20_000_000)
    monkeypatch.setattr(files, "flush", mock.AsyncMock())  # it would flush the whole machine
    monkeypatch.setattr(quiesce, "has_reflinks", lambda _: False)
    monkeypatch.setattr(restic_output, "_ENOUGH_TRIES", 1)
    with serving(tmp_path / "s3") as store:
        rig = Rig(tmp_path, store)
        await rig.engine.create_volume("data", {})
        rig.write("lasting")
        yield rig


@pytest.fixture
async def rig(empty):
    """A node with one backup."""
    empty.create_repository()
    await empty.back_up()
    return empty


def data_pack(packs):
    """The largest of some packs. It has the files' data, and the others have folders."""
    return max(packs, key=lambda path: path.stat().st_size)


def flip_a_bit(path):
    data = bytearray(path.read_bytes())
    data[40] ^= 1
    path.write_bytes(data)


def share_of(pack):
    return int(pack.name[:2], 16) % SHARES + 1


def named(damage):
    return {backup.id for backup in damage.backups} if damage else set()


async def add_backup(rig, name):
    """Back up one more file. Returns the backup's ID, and the pack with that file."""
    before = rig.files("data")
    rig.write(name)
    ident = (await rig.back_up()).record.backup_id
    return ident, data_pack(rig.files("data") - before)


# --- every request, every fault -------------------------------------------------------------------


@pytest.mark.parametrize(("misbehaviour", "method", "part", "when"), few_of(FAULTS, always=SAMPLE))
async def test_each_good_backup_restores_after_a_fault_or_a_check_names_it(
    empty, misbehaviour, method, part, when
):
    rig = empty
    rig.create_repository()
    rig.write("expiring")  # it shares a pack with the lasting file, which a prune must move
    oldest = (await rig.back_up()).record.backup_id
    (rig.engine.folder() / "expiring").unlink()
    await rig.back_up()
    rig.write("new")
    rig.drop_cache()
    is_loss = misbehaviour is LOSES
    fault = Fault(misbehaviour, method, part, times=1 if is_loss else float("inf"))

    async def fail_from_the_prune(argv, run):
        if argv[0] == "prune":
            rig.drop_cache()
            rig.store.faults.append(fault)
        return await run()

    hook = with_restic(fail_from_the_prune) if when == "from the prune" else nullcontext()
    with rig.failing(fault), hook, suppress(FailedPrecondition):
        if when == "from the prune":
            rig.store.faults.clear()
        await rig.back_up(keep=2)
    assert fault.hits
    if not (rig.folder / "snapshots" / oldest).exists() and oldest[:8] not in rig.last.kept:
        del rig.good[oldest]  # it has expired

    if is_loss and part in {"config", "keys"}:
        with pytest.raises(FailedPrecondition):  # the cluster lists that as a problem
            await rig.check()
        return
    damage = await rig.check()
    assert is_loss or damage is None
    for ident in rig.good:
        assert ident[:8] in named(damage) or await rig.restores(ident)
    assert await rig.restores((await rig.back_up()).record.backup_id)


async def test_the_injected_faults_cover_each_kind_of_request_that_a_backup_makes(rig):
    (rig.engine.folder() / "lasting").rename(rig.engine.folder() / "renamed")
    rig.drop_cache()
    rig.store.requests.clear()
    await rig.back_up(keep=1)
    of_files = {request for request in rig.store.requests if request[1]}
    assert of_files - {("GET", "locks"), ("HEAD", "data"), ("HEAD", "locks")} <= {
        *REQUESTS,
        *(("HEAD", part) for part in ("snapshots", "index")),
    }
    assert {("PUT", "data"), ("DELETE", "data"), ("GET", "index")} <= of_files


# --- creation -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("faults", "words"),
    [
        ([Fault(REFUSES, "HEAD"), Fault(REFUSES, "GET")], "the store refuses"),
        ([Fault(FAILS, "HEAD"), Fault(FAILS, "GET")], "the store (fails|does not answer)"),
        ([Fault(STALLS, "HEAD")], "the store does not answer"),
        ([Fault(CUTS, "HEAD")], "the store (fails|does not answer)"),
        ([Fault(DENIES, "HEAD")], "the place has backups"),
        ([Fault(DENIES, "HEAD"), Fault(REFUSES, "LIST", "data")], "it is unknown .* status 403"),
        ([Fault(DENIES, "HEAD"), Fault(FAILS, "LIST", "data")], "it is unknown .* status 500"),
        ([Fault(DENIES, "HEAD"), Fault(CUTS, "LIST", "data")], "it is unknown whether the place"),
    ],
)
async def test_a_node_never_overwrites_an_existing_repository_whatever_the_store_answers(
    rig, faults, words
):
    before = {path: path.read_bytes() for path in rig.files()}
    rig.store.requests.clear()
    with rig.failing(*faults), pytest.raises(FailedPrecondition) as failure:
        await rig.back_up(is_new=True)
    assert "anew" not in failure.value.message
    failure.match(words)
    assert {method for method, _ in rig.store.requests}.isdisjoint({"PUT", "DELETE"})
    assert {path: path.read_bytes() for path in rig.files()} == before


@pytest.mark.parametrize("is_folder", [False, True])
async def test_a_repository_that_has_lost_its_config_is_not_created_anew(rig, is_folder):
    rig.place = str(rig.folder) if is_folder else rig.place
    config = (rig.folder / "config").rename(rig.folder.with_name("config"))
    with pytest.raises(FailedPrecondition, match="bring that file back"):
        await rig.back_up(is_new=True)
    config.rename(rig.folder / "config")
    assert await rig.restores(rig.last.backup_id)


async def test_a_creation_that_broke_off_is_repeated_in_a_format_that_every_restic_opens(empty):
    rig = empty
    rig.store.faults.append(Fault(LOSES, "PUT", "config", times=1))
    repository = restic.Repository(rig.place, SECRET, rig.engine.root / "cache")
    with pytest.raises(restic.RepositoryMissing):
        await repository.open(create=True)
    (orphan,) = rig.files("keys")
    await repository.open(create=True)
    assert not orphan.exists()
    assert json.loads(await repository.run("cat", "config", "--no-lock"))["version"] == 1


class TestAPlaceWithAKey:
    """A key is deleted only if a complete listing shows that no backup needs it."""

    @pytest.fixture
    def store(self, tmp_path):
        with serving(tmp_path / "store") as store:
            self.key = store.folder / "bucket/app/keys" / ("a" * 64)
            self.key.parent.mkdir(parents=True)
            self.key.touch()
            yield store

    async def expect_refusal(self, place, reason, **more):
        credentials = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret", **more}
        with pytest.raises(FailedPrecondition, match=f"no repository is created, .*{reason}"):
            await vacancy.clear_for_new_repository(place, credentials)
        assert self.key.exists()

    @pytest.mark.parametrize(
        "answer",
        [
            b"<html>Please log in</html>",
            b"<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
        ],
        ids=["a proxy's page", "an empty first page"],
    )
    async def test_is_not_taken_for_empty_without_a_listing(self, store, monkeypatch, answer):
        monkeypatch.setattr("tests.fakes.s3._listing", lambda *_: answer)
        await self.expect_refusal(store.place("bucket/app"), "no complete list of files")

    async def test_gets_no_second_key_if_the_first_cannot_be_deleted(self, store):
        store.faults.append(Fault(REFUSES, "DELETE"))
        await self.expect_refusal(store.place("bucket/app"), "status 403")

    async def test_gets_no_request_with_a_mistyped_region(self, store):
        place = store.place("bucket/app")
        await self.expect_refusal(place, "region is no valid name", AWS_DEFAULT_REGION="eu west/1")
        assert not store.requests

    @pytest.mark.usefixtures("store")
    async def test_keeps_it_if_the_folder_of_its_backups_cannot_be_read(self):
        scandir = os.scandir

        def failing(path):
            if str(path).endswith("snapshots"):
                raise OSError(errno.EIO, "Input/output error")
            return scandir(path)

        with mock.patch.object(os, "scandir", failing):
            await self.expect_refusal(str(self.key.parents[1]), "Input/output error")


def test_requests_are_signed_as_in_amazons_example():
    credentials = {
        "AWS_ACCESS_KEY_ID": "AKIAIOSFODNN7EXAMPLE",
        "AWS_SECRET_ACCESS_KEY": "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
    }
    url = "https://examplebucket.s3.amazonaws.com/?max-keys=2&prefix=J"
    now = dt.datetime(2013, 5, 24, tzinfo=dt.UTC)
    headers = s3.signed_headers("GET", url, credentials, "us-east-1", now)
    signature = "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"
    assert headers["Authorization"].endswith(f"Signature={signature}")


# --- damage ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("pause", [False, True])
@pytest.mark.parametrize("loss", ["data", "folders", "index", "end of the data"])
async def test_the_next_backup_saves_again_what_the_store_has_lost(rig, loss, pause):
    first = rig.last.backup_id
    pack = data_pack(rig.files("data"))
    if loss == "end of the data":
        pack.write_bytes(pack.read_bytes()[:100])
    else:
        lost = {"data": {pack}, "folders": rig.files("data") - {pack}, "index": rig.files("index")}
        for path in lost[loss]:
            path.unlink()
    reply = await rig.back_up(pause=pause)
    assert await rig.restores(reply.record.backup_id)
    damage = await rig.check()
    assert first[:8] in named(damage) or await rig.restores(first)
    assert loss == "folders" or damage is None


async def test_a_backup_whose_data_is_gone_is_reported_until_a_user_has_it_forgotten(rig):
    first = rig.last.backup_id
    damaged, pack = await add_backup(rig, "passing")
    (rig.engine.folder() / "passing").unlink()
    pack.unlink()
    reply = await rig.back_up(keep=1)
    assert (bool(reply.damage), reply.has_failed_part) == (True, False)
    assert await rig.restores(first)  # nothing expires from a damaged repository
    damage = await rig.check()
    assert [(backup.id, backup.names) for backup in damage.backups] == [(damaged[:8], ("data",))]
    assert await rig.check(to_forget=(damaged[:8], first[:8])) is None
    assert await rig.restores(first)


@pytest.mark.parametrize("part", ["index", "data"])
async def test_a_repair_while_the_store_refuses_reads_costs_no_other_backup(rig, part):
    first = rig.last.backup_id
    before = rig.files("index")
    await add_backup(rig, "second")
    for path in rig.files("index") - before:
        path.unlink()
    with rig.failing(Fault(REFUSES, "GET", part)), suppress(FailedPrecondition):
        await rig.check()
    assert await rig.restores(first)
    assert await rig.check() is None


async def test_a_repository_is_no_longer_damaged_once_its_missing_file_is_put_back(rig):
    pack = data_pack(rig.files("data"))
    away = pack.rename(rig.folder.with_name("away"))
    assert named(await rig.check()) == {rig.last.backup_id[:8]}
    away.rename(pack)
    assert await rig.check() is None
    assert await rig.restores(rig.last.backup_id)


async def test_altered_data_stays_damage_until_its_file_is_moved_away(rig):
    pack = data_pack(rig.files("data"))
    flip_a_bit(pack)
    damage = await rig.check(share=share_of(pack))
    assert damage.altered == (str(pack.relative_to(rig.folder)),)
    other_share = share_of(pack) % SHARES + 1
    assert await rig.check(share=other_share, altered=damage.altered) == damage
    reply = await rig.back_up(altered=damage.altered)
    assert reply.has_failed_part
    assert named(reply.damage) == {reply.record.backup_id[:8]}
    pack.unlink()
    reply = await rig.back_up(altered=damage.altered)
    assert await rig.restores(reply.record.backup_id)
    assert await rig.check(altered=damage.altered) is None


async def test_a_lost_key_is_not_blamed_on_the_password(rig):
    for key in (rig.folder / "keys").iterdir():
        key.unlink()
    before = rig.files()
    with pytest.raises(FailedPrecondition, match=r"lost the files in \S+/keys"):
        await rig.back_up()
    assert rig.files() == before


async def test_a_check_reports_a_backup_whose_snapshot_file_has_vanished(rig):
    first = rig.last.backup_id
    await rig.back_up()
    (rig.folder / "snapshots" / first).unlink()
    assert (await rig.back_up()).damage
    assert named(await rig.check()) == {first[:8]}


@pytest.mark.parametrize("harm", [lambda pack: pack.unlink(), flip_a_bit], ids=["lost", "altered"])
async def test_a_restore_of_a_damaged_backup_names_the_newest_intact_one(rig, harm):
    whole, _ = await add_backup(rig, "second")
    _, pack = await add_backup(rig, "third")
    await add_backup(rig, "fourth")
    harm(pack)
    before = rig.files()
    with pytest.raises(RepositoryDamaged, match=f"is damaged.*use --backup {whole[:8]}"):
        await rig.fetch()
    assert rig.files() == before


@pytest.mark.parametrize("harm", [lambda file: file.unlink(), flip_a_bit], ids=["lost", "altered"])
async def test_a_restore_with_a_damaged_index_advises_backup_check_which_repairs_it(rig, harm):
    for file in (rig.folder / "index").iterdir():
        harm(file)
    rig.drop_cache()
    with pytest.raises(RepositoryDamaged, match="try again after swarmlet backup check"):
        await rig.fetch()
    assert await rig.check() is None
    assert await rig.restores(rig.last.backup_id)


@pytest.mark.parametrize("has_folders", [False, True], ids=["pack-of-files", "pack-of-folders"])
async def test_a_restore_names_an_intact_backup_after_the_index_has_dropped_a_lost_pack(
    rig, has_folders
):
    whole = rig.last.backup_id
    before = rig.files("data")
    _, pack = await add_backup(rig, "second")
    for lost in rig.files("data") - before - {pack} if has_folders else [pack]:
        lost.unlink()
    assert await rig.check()  # it rebuilds the index
    with pytest.raises(RepositoryDamaged, match=f"use --backup {whole[:8]}"):
        await rig.fetch()


async def test_a_read_that_the_storage_server_refuses_is_not_reported_as_damage(rig):
    rig.store.faults.append(Fault(REFUSES, "GET", "data"))
    with pytest.raises(FailedPrecondition, match="the store refuses") as failure:
        await rig.fetch()
    assert not isinstance(failure.value, RepositoryDamaged)


async def test_a_restore_is_refused_if_the_latest_backup_cannot_be_listed(rig):
    first = rig.last.backup_id
    latest, _ = await add_backup(rig, "second")
    flip_a_bit(rig.folder / "snapshots" / latest)
    with pytest.raises(RepositoryDamaged, match=f"may be the latest.*--backup {first[:8]}"):
        await rig.fetch()
    assert await rig.restores(first)
    assert (await rig.check()).altered == (f"snapshots/{latest}",)


async def test_an_altered_backup_does_not_pass_for_expired_after_a_reply_was_lost(rig):
    known = rig.last
    await add_backup(rig, "second")
    rig.last = known
    flip_a_bit(rig.folder / "snapshots" / known.backup_id)
    rig.drop_cache()
    assert named(await rig.check()) == {known.backup_id[:8]}
    reply = await rig.back_up()
    assert known.backup_id[:8] in reply.record.kept
    assert not reply.expired


async def test_listing_backups_fails_if_restic_was_denied_access_to_a_snapshot(
    tmp_path, monkeypatch
):
    async def newer_restic(*_, warn, **__):
        warn(f'Ignoring "{"a" * 64}": failed to load snapshot aaaaaaaa: Access Denied.\n')
        return b"[]"

    monkeypatch.setattr(files, "run", newer_restic)
    with pytest.raises(FailedPrecondition, match="could not read all backups"):
        await restic.Repository("/place", SECRET, tmp_path).backups()


# --- failed backups -------------------------------------------------------------------------------


async def test_a_backup_with_a_failed_command_is_restored_only_by_its_id_and_with_a_warning(rig):
    good = rig.last.backup_id
    rig.write("bad dump")
    failed_part = mock.AsyncMock(return_value=CommandOutcome(has_failed_part=True))
    with mock.patch.object(rig.server._backups, "_run_command", failed_part):
        bad = (await rig.back_up()).record.backup_id
    with pytest.raises(FailedPrecondition, match=f"--backup {good[:8]} for the last good"):
        await rig.fetch()
    restored, reply = await rig.fetch(bad)
    assert (restored, "had failed" in reply.warnings[0]) == (contents(rig.engine.folder()), True)
    await rig.back_up(keep=2)
    assert await rig.restores(good)  # the failed one has not taken its place


async def test_a_check_records_a_failed_verification_in_the_repository_itself(rig):
    bad, _ = await add_backup(rig, "second")
    with pytest.raises(FailedPrecondition, match="has failed its verification"):
        await rig.fetch(refuted=(bad,))
    await rig.check(refuted=(bad,))
    with pytest.raises(FailedPrecondition, match="has failed its verification"):
        await rig.fetch()
    await rig.check(verified=(bad,))
    assert (await rig.fetch())[0] == rig.good[bad]


# --- expiry and locks -----------------------------------------------------------------------------


async def test_by_default_backups_stay_for_48_hours_and_one_by_hand_for_a_week(rig, monkeypatch):
    scheduled = rig.last.backup_id[:8]
    by_hand = (await rig.back_up(is_by_hand=True)).record.backup_id[:8]
    monkeypatch.setattr(restic.Repository, "forget", mock.AsyncMock())
    monkeypatch.setattr("swarmlet.model.volumes.retention.Retention.kept", lambda *_: set())
    now = clock.wall_clock()
    kept = []
    for hours in (47, 49, 7 * 24 + 1):
        monkeypatch.setattr(clock, "wall_clock", lambda h=hours: now + h * 3600 * SECOND)
        record = (await rig.back_up(keeps_by_default=True)).record
        kept.append({scheduled, by_hand}.intersection(record.kept))
    assert kept == [{scheduled, by_hand}, {by_hand}, set()]


async def leave_lock(rig, hostname):
    """Kill a restic with that host name while it holds the exclusive lock."""
    rig.store.faults.append(fault := Fault(STALLS, "LIST", "index"))
    variables = dict(line.split("=") for line in SECRET.decode().split())
    script = f'hostname {hostname} && exec restic --no-cache -r "$0" prune'
    command = ["unshare", "--map-root-user", "--uts", "sh", "-c", script, rig.place]
    process = await trio.lowlevel.open_process(
        command, env={**os.environ, **variables}, stdout=subprocess.DEVNULL
    )
    while not fault.hits and process.poll() is None:  # noqa: ASYNC110 - another process
        await trio.sleep(0.05)
    process.kill()
    await process.wait()
    rig.store.faults.clear()
    if not rig.files("locks"):
        pytest.skip("needs namespaces for host names")


async def test_only_the_lock_of_a_lost_machine_is_removed(rig):
    await leave_lock(rig, "lost")
    long_ago = clock.wall_clock() - 600 * SECOND
    for lost_hosts in ({}, {"other": NEVER}, {"lost": long_ago}):
        with pytest.raises(FailedPrecondition, match="already locked"):
            await rig.back_up(lost_hosts=lost_hosts)
    packs = rig.files("data")
    rig.write("lasting")
    reply = await rig.back_up(lost_hosts={"lost": NEVER}, keep=1)
    assert await rig.restores(reply.record.backup_id)
    assert packs <= rig.files("data")  # that machine may only be cut off, so nothing is pruned


async def test_a_repository_with_quotes_in_its_password_still_opens(rig, tmp_path):
    await restic.Repository(rig.place, SECRET, tmp_path).add_password('"quoted"')
    secret = SECRET.replace(b"=x", b'="quoted"')
    assert len(await restic.Repository(rig.place, secret, tmp_path).backups()) == 1
