"""A database's log on its way into a real restic repository."""

import shutil
from functools import partial
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import expiry, files
from swarmlet.features.volumes.node.postgres import log_repository, moments, shipper, spool
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.log_repository import LogRepository
from swarmlet.features.volumes.node.restic import Backup, Repository
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import log_pieces
from swarmlet.model.volumes.databases import DatabaseAccess, DatabaseOrder, LogPlace
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.model.volumes.requests import BackUpVolumes, FetchVolumes
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND, format_time

from tests.fakes.wal import PAGE, SIZE, segment, segment_name
from tests.needs import needs
from tests.unit.features.volumes.test_server import FolderEngine

pytestmark = needs("restic")

SECRET = b"RESTIC_PASSWORD=open sesame\n"


class Shipping:
    """A database's folder, the repository of its backups, and the shipper between them."""

    def __init__(self, root):
        self.engine = FolderEngine(root / "engine")
        self.storage = VolumeStorage(self.engine, VolumeLedger(root / "volumes.json"))
        self.place = root / "backups"
        self.backups = Repository(str(self.place), SECRET, root / "cache")
        self.log = self.engine.folder() / "pg_wal"
        self.order = DatabaseOrder(names=("data",), attempt=1, service_id="db", path="data")
        self.shipper = shipper.LogShipper(self.storage, self._folder, lambda: self.order, list)

    async def _folder(self):
        return DataFolder(self.engine.folder(), "data")

    def write(self, *numbers, pages=8):
        for number in numbers:
            (self.log / segment_name(number)).write_bytes(segment(number, pages))

    def remove(self, *numbers):
        for number in numbers:
            (self.log / segment_name(number)).unlink()

    async def pieces(self):
        return await (await LogRepository.below(self.backups, "data")).pieces()

    async def ship_in_a_later_second(self):
        await trio.sleep(1)
        await self.shipper.ship_now()

    async def back_up(self, series=""):
        top = self.engine.folder()
        tags = await log_repository.backup_tags(DatabaseAccess(path="data", series=series), top)
        ident = await self.backups.save("unchecked", [top], parent="", after=0, own_tags=tags)
        backup = (await self.backups.confirm(ident, ["data"], None))[-1]
        place = LogPlace(
            repository=str(self.place),
            repository_id="",
            secret=SECRET,
            backup_id=backup.id,
            takes_additions=True,
        )
        self.order = replace(self.order, log_place=place)
        return backup

    async def unpacked(self, backup, work):
        """What a restore would get of the log after a backup."""
        repository = await LogRepository.below(self.backups, "data")
        chain = log_pieces.chain_from(log_repository.base_of(backup), await repository.pieces())
        work.mkdir()
        folder = await repository.unpack(chain, work)
        return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.fixture
async def rig(tmp_path, nursery):
    rig = Shipping(tmp_path)
    await rig.engine.create_volume("data", {})
    rig.log.mkdir()
    rig.write(1, 2)
    await rig.backups.open(create=True)
    rig.first = await rig.back_up()
    nursery.start_soon(rig.shipper.run)
    return rig


async def test_the_saved_wal_has_all_segments_since_the_backup_without_stale_recycled_pages(
    rig, tmp_path, monkeypatch
):
    monkeypatch.setattr(shipper, "_FULL_PIECE", 3 * SIZE)
    monkeypatch.setattr(spool, "_MAX_PIECE", 3 * SIZE)
    rig.write(3, pages=2)
    await rig.shipper.ship_now()
    rig.write(3, 4, 5, 6, 7)
    (rig.log / segment_name(8)).write_bytes(segment(8)[: SIZE // 2] + segment(0)[SIZE // 2 :])
    (rig.log / segment_name(9)).write_bytes(segment(1))
    await rig.shipper.ship_now()
    expected = {segment_name(n): segment(n) for n in range(2, 8)} | {segment_name(8): segment(8, 4)}
    assert await rig.unpacked(rig.first, tmp_path / "work") == expected
    assert (rig.shipper.error, rig.shipper.unreached_backup) == ("", "")


async def test_a_backup_names_the_version_and_the_image_that_have_written_it(rig):
    top = rig.engine.folder()
    (top / "PG_VERSION").write_text("15\n")
    access = DatabaseAccess(path="data", reference="pg:15@sha256:1")
    assert (await log_repository.backup_tags(access, top))[-2:] == [
        "major:15",
        "image:pg:15@sha256:1",
    ]


@pytest.mark.parametrize("is_log_readable", [True, False])
async def test_the_first_backup_of_a_history_does_not_expire_within_a_week(
    rig, monkeypatch, is_log_readable
):
    for _ in range(3):
        last = await rig.back_up()
    await rig.shipper.ship_now()
    await rig.shipper.ship_now()  # its first check is over
    backups = await rig.backups.backups()
    if not is_log_readable:
        (rig.place / "log/data/config").write_bytes(b"garbled" * 20)
    monkeypatch.setattr(clock, "wall_clock", lambda: last.data_at + 3 * 86_400 * SECOND)
    spec = BackupSpec(repository=str(rig.place))
    request = BackUpVolumes(
        names=("data",), attempt=2, backup=spec, secret=SECRET, container="", max_pause=0
    )
    await expiry.forget_expired(rig.backups, replace(request, keeps_by_default=True), backups, 0)
    left = await rig.backups.backups()
    assert left[0] == rig.first
    assert (left != backups) == is_log_readable


async def test_no_second_is_offered_or_restored_from_a_backup_that_is_known_to_be_bad(rig):
    second = await rig.back_up()
    await rig.ship_in_a_later_second()
    (span,) = await moments.read_spans(rig.backups, [rig.first, second], [rig.first.id[:8]])
    assert span.start >= second.data_at
    spec = BackupSpec(repository=str(rig.place), until=span.end)
    request = FetchVolumes(names=("data",), attempt=2, backup=spec, secret=SECRET)
    for damaged, chosen in (((), second), ((second.id[:8],), rig.first)):
        log = moments.LogRestore(rig.storage, None, rig.backups, replace(request, damaged=damaged))
        assert await log.backup_for_moment("data") == chosen.id


async def test_a_piece_says_in_which_segments_its_timelines_have_begun(rig):
    (rig.log / segment_name(4, 5)).write_bytes(segment(4))
    history = f"1\t0/{2 * SIZE + 9:X}\tno target\n\n3\t0/{4 * SIZE:X}\tno target\n"
    (rig.log / "00000005.history").write_text(history)
    await rig.shipper.ship_now()
    assert (await rig.pieces())[-1].branched_in == (segment_name(2, 3), segment_name(4, 5))


async def files_of_last_piece(rig):
    repository = (await LogRepository.below(rig.backups, "data"))._repository
    snapshot = (await repository.snapshots())[-1]
    names = [path.removeprefix("/wal/") for path in await repository.saved_files(snapshot.id)]
    return names, snapshot


async def test_of_a_growing_segment_only_the_new_pages_are_saved(rig, tmp_path):
    for pages in (2, 3, 5):
        rig.write(3, pages=pages)
        await rig.shipper.ship_now()
    names, snapshot = await files_of_last_piece(rig)
    assert names[-2:] == [f"{segment_name(3)}+{offset:010}" for offset in (PAGE, 2 * PAGE)]
    assert (await rig.unpacked(rig.first, tmp_path / "work"))[segment_name(3)] == segment(3, 5)
    # Release 0.6 reads only ``at``, and would get only the first two pages.
    assert snapshot.number("at") == min(piece.at for piece in await rig.pieces())
    assert snapshot.number("until") == rig.shipper.saved_until


async def test_only_whole_segments_are_saved_while_an_older_node_may_restore_them(rig):
    rig.order = replace(rig.order, log_place=replace(rig.order.log_place, takes_additions=False))
    for pages in (2, 3):
        rig.write(3, pages=pages)
        await rig.shipper.ship_now()
    names, snapshot = await files_of_last_piece(rig)
    assert names == [segment_name(2), segment_name(3)]
    assert snapshot.number("at") == rig.shipper.saved_until


async def test_wal_deleted_while_the_repository_was_unreachable_leaves_a_gap_until_a_new_backup(
    rig,
):
    await rig.ship_in_a_later_second()
    away = rig.place.rename(rig.place.with_name("away"))
    rig.write(3)
    with pytest.raises(FailedPrecondition):
        await rig.shipper.ship_now()
    assert not rig.place.exists()
    rig.write(4, 5)
    rig.remove(1, 2, 3)
    away.rename(rig.place)
    await rig.shipper.ship_now()
    assert rig.shipper.unreached_backup == rig.first.id
    before_gap = (piece.at for piece in await rig.pieces() if piece.last == segment_name(2))
    assert rig.shipper.saved_until == max(before_gap)
    second = await rig.back_up()
    await rig.ship_in_a_later_second()
    assert rig.shipper.saved_until > second.data_at
    assert rig.shipper.unreached_backup == ""
    before, after = await moments.read_spans(rig.backups, [rig.first, second])
    assert before.end < second.data_at <= after.start
    listed = await moments.with_log_ends(rig.backups, [rig.first, second])
    assert [backup.log_until // SECOND * SECOND for backup in listed] == [0, after.end]


async def test_log_that_the_store_has_lost_is_saved_again_while_the_database_has_it(
    rig, tmp_path, monkeypatch
):
    rig.write(3)
    await rig.shipper.ship_now()
    await rig.shipper.ship_now()  # its first check is over
    for folder in (rig.place / "log/data/data").iterdir():
        shutil.rmtree(folder)
    monkeypatch.setattr(shipper, "_CHECK_EVERY", -1.0)
    for _ in range(3):
        try:
            await rig.shipper.ship_now()
        except FailedPrecondition:
            continue
    monkeypatch.undo()
    await rig.shipper.ship_now()
    shutil.rmtree(tmp_path / "cache")
    assert sorted(await rig.unpacked(rig.first, tmp_path / "work")) == [*map(segment_name, (2, 3))]


async def ship_after_a_check(rig, monkeypatch):
    monkeypatch.setattr(shipper, "_CHECK_EVERY", -1.0)
    for _ in range(3):
        await rig.shipper.ship_now()


async def test_a_check_that_finds_no_damage_does_not_split_the_saved_wal_into_more_parts(
    rig, monkeypatch
):
    for _ in range(2):  # the first check also removes what has expired
        await rig.shipper.ship_now()
    for number in (3, 4, 5):
        rig.write(number)
        await ship_after_a_check(rig, monkeypatch)
    pieces = log_pieces.without_superseded(await rig.pieces())
    # Only the removal has ended a piece.
    assert [piece.last for piece in pieces] == [segment_name(3), segment_name(5)]


async def test_a_new_backup_is_needed_if_saved_wal_is_lost_and_the_database_no_longer_has_it(
    rig, monkeypatch
):
    monkeypatch.setattr(shipper, "_FULL_PIECE", 2 * SIZE)
    for number in (3, 4, 5):
        rig.write(number)
        await rig.shipper.ship_now()
    rig.remove(1, 2, 3, 4)
    for piece in await rig.pieces():
        if piece.last == segment_name(4):
            (rig.place / "log/data/snapshots" / piece.id).unlink()
    await ship_after_a_check(rig, monkeypatch)
    assert rig.shipper.unreached_backup == rig.first.id


async def test_a_database_saves_no_log_once_another_database_has_taken_over_its_backups(
    rig, monkeypatch
):
    await rig.shipper.ship_now()
    own_order = rig.order
    await rig.back_up(series="recovered")
    rig.order = own_order
    with pytest.raises(FailedPrecondition, match="another database has taken over"):
        await ship_after_a_check(rig, monkeypatch)


class TestALogOfWhichTheStoreHasLostTheEnd:
    @pytest.fixture
    async def restore(self, rig, tmp_path, monkeypatch):
        """Brings the first backup forward. ``rig.replayed`` gets the segments for PostgreSQL."""
        rig.write(3)
        await rig.shipper.ship_now()
        await rig.ship_in_a_later_second()
        rig.whole_until = max(piece.at for piece in await rig.pieces())
        whole = set(rig.place.glob("log/data/data/*/*"))
        rig.write(4)
        await rig.shipper.ship_now()
        rig.lost = set(rig.place.glob("log/data/data/*/*")) - whole

        async def replay(_self, log, _moment):
            rig.replayed = sorted(path.name for path in log.iterdir())
            return ""

        monkeypatch.setattr(moments.replay.Replay, "run", replay)
        (tmp_path / "work/data/_data").mkdir(parents=True)

        async def restore(until=0, *, installs=True):
            request = FetchVolumes(
                names=("data",),
                attempt=2,
                backup=BackupSpec(repository=str(rig.place), until=until),
                secret=SECRET,
                installs=installs,
                database=DatabaseAccess(image="postgres"),
            )
            log = moments.LogRestore(rig.storage, None, rig.backups, request)
            return await log.bring_forward(rig.first, [], tmp_path / "work")

        return restore

    async def test_a_restore_takes_all_before_it_and_warns(self, rig, restore):
        max(rig.lost, key=lambda pack: pack.stat().st_size).unlink()
        recovered = await restore(log_pieces.END_OF_LOG)
        assert rig.replayed == [segment_name(2), segment_name(3)]
        assert recovered.replayed_to == rig.whole_until
        assert "later commits are missing" in recovered.warnings[0]

    async def test_a_later_moment_is_refused_with_the_last_one_that_works(self, rig, restore):
        for pack in rig.lost:
            pack.unlink()
        with pytest.raises(FailedPrecondition, match=f"--at '{format_time(rig.whole_until)}'"):
            await restore(rig.whole_until + 1)

    async def test_a_verification_fails(self, rig, restore):
        for pack in rig.lost:
            pack.unlink()
        with pytest.raises(FailedPrecondition):
            await restore(installs=False)
        assert not hasattr(rig, "replayed")

    async def test_no_commit_is_given_up_if_only_the_index_is_lost(self, rig, restore):
        max((rig.place / "log/data/index").iterdir(), key=lambda f: f.stat().st_mtime).unlink()
        with pytest.raises(FailedPrecondition):
            await restore(log_pieces.END_OF_LOG)


async def test_a_database_that_is_behind_its_saved_log_adds_nothing_to_it(rig, tmp_path):
    rig.write(3, 4)
    await rig.shipper.ship_now()
    rig.remove(4)
    (rig.log / segment_name(3)).write_bytes(segment(3, text=b"another history"))
    await rig.shipper.ship_now()
    assert rig.shipper.has_gone_back
    assert (await rig.unpacked(rig.first, tmp_path / "work"))[segment_name(3)] == segment(3)


async def test_a_database_that_was_set_back_is_detected_even_within_the_last_saved_segment(rig):
    rig.write(3, pages=4)
    await rig.shipper.ship_now()
    rig.write(3, pages=6)
    await rig.shipper.ship_now()
    assert not rig.shipper.has_gone_back
    (rig.log / segment_name(3)).write_bytes(segment(3, 7, text=b"another history"))
    await rig.shipper.ship_now()
    assert rig.shipper.has_gone_back


async def test_a_piece_is_not_continued_across_segments_that_the_database_has_removed(tmp_path):
    rig = Shipping(tmp_path)
    rig.log.mkdir(parents=True)
    rig.write(1, 2)
    folder = DataFolder(rig.engine.folder(), "data")
    fill = partial(spool.fill, folder, tmp_path / "spool")
    earlier = await files.in_own_thread(partial(fill, [segment_name(1)], None, piece_of(0, 0)))
    rig.write(4)
    rig.remove(1, 2)
    with pytest.raises(FailedPrecondition, match="has removed log that was not saved yet"):
        await files.in_own_thread(partial(fill, [segment_name(2)], earlier, piece_of(0, 0)))


def piece_of(first, last):
    return log_pieces.LogPiece(
        id=str(last),
        series="",
        first=segment_name(first),
        last=segment_name(last),
        at=last * SECOND,
    )


class TestABackupThatEndsInSegment1:
    @pytest.fixture
    def bring_forward(self, tmp_path, monkeypatch):
        """Replays a saved log with these pieces. Neither restic nor PostgreSQL runs."""
        (tmp_path / "work/data/_data").mkdir(parents=True)
        tags = (("pgdata", "data"), ("segment", segment_name(1)))
        backup = Backup("ab" * 32, 0, ("data",), None, database=tags)

        async def bring_forward(*pieces, installs=True, shortfall=""):
            saved = mock.AsyncMock(**{"pieces.return_value": list(pieces)})
            monkeypatch.setattr(LogRepository, "below", mock.AsyncMock(return_value=saved))
            monkeypatch.setattr(
                moments.replay.Replay, "run", mock.AsyncMock(return_value=shortfall)
            )
            request = FetchVolumes(
                names=("data",),
                attempt=2,
                backup=BackupSpec(repository=str(tmp_path / "backups")),
                secret=SECRET,
                installs=installs,
                database=DatabaseAccess(image="sha256:1"),
            )
            log = moments.LogRestore(Shipping(tmp_path).storage, None, None, request)
            return await log.bring_forward(backup, [], tmp_path / "work")

        return bring_forward

    async def test_is_not_restored_if_the_replay_ends_before_the_saved_log(self, bring_forward):
        with pytest.raises(FailedPrecondition, match=r"it is damaged; .* use --backup abababab"):
            await bring_forward(piece_of(1, 2), shortfall="it is damaged")

    async def test_fails_a_verification_if_its_log_has_a_gap(self, bring_forward):
        with pytest.raises(FailedPrecondition, match="the database's log has a gap after"):
            await bring_forward(piece_of(1, 2), piece_of(4, 5), installs=False)
