"""A database's log on its way into a real restic repository."""

import shutil

import pytest
from msgspec.structs import replace
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.postgres import log_repository, moments, shipper
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.log_repository import LogRepository
from swarmlet.features.volumes.node.restic import Repository
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import log_pieces
from swarmlet.model.volumes.databases import DatabaseAccess, DatabaseOrder, LogPlace

from tests.fakes.wal import SIZE, segment, segment_name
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

    async def back_up(self):
        top = self.engine.folder()
        tags = await log_repository.backup_tags(DatabaseAccess(path="data"), top)
        ident = await self.backups.save("unchecked", [top], parent="", after=0, own_tags=tags)
        backup = (await self.backups.confirm(ident, ["data"], None))[-1]
        place = LogPlace(
            repository=str(self.place), repository_id="", secret=SECRET, backup_id=backup.id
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


async def test_the_pieces_have_the_log_since_the_backup_without_what_is_left_in_old_files(
    rig, tmp_path, monkeypatch
):
    monkeypatch.setattr(shipper, "_FULL_PIECE", 3 * SIZE)
    monkeypatch.setattr(shipper, "_MAX_PIECE", 3 * SIZE)
    rig.write(3, pages=2)
    await rig.shipper.ship_now()
    rig.write(3, 4, 5, 6, 7)
    (rig.log / segment_name(8)).write_bytes(segment(8)[: SIZE // 2] + segment(0)[SIZE // 2 :])
    (rig.log / segment_name(9)).write_bytes(segment(1))
    await rig.shipper.ship_now()
    expected = {segment_name(n): segment(n) for n in range(2, 8)} | {segment_name(8): segment(8, 4)}
    assert await rig.unpacked(rig.first, tmp_path / "work") == expected
    assert (rig.shipper.error, rig.shipper.unreached_backup) == ("", "")


async def test_log_that_was_removed_while_the_store_was_away_is_a_gap_until_the_next_backup(rig):
    await rig.shipper.ship_now()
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
    second = await rig.back_up()
    await rig.shipper.ship_now()
    assert rig.shipper.unreached_backup == ""
    before, after = await moments.read_spans(rig.backups, [rig.first, second])
    assert before.end < after.start == second.data_at
    listed = await moments.with_log_ends(rig.backups, [rig.first, second])
    assert [backup.log_until for backup in listed] == [0, after.end]


async def test_log_that_the_store_has_lost_is_saved_again_while_the_database_has_it(
    rig, tmp_path, monkeypatch
):
    rig.write(3)
    await rig.shipper.ship_now()
    await rig.shipper.ship_now()  # its first check is over
    for folder in (rig.place / "log/data/data").iterdir():
        shutil.rmtree(folder)
    monkeypatch.setattr(shipper, "_TIDY_EVERY", -1.0)
    for _ in range(3):
        try:
            await rig.shipper.ship_now()
        except FailedPrecondition:
            continue
    monkeypatch.undo()
    await rig.shipper.ship_now()
    shutil.rmtree(tmp_path / "cache")
    assert sorted(await rig.unpacked(rig.first, tmp_path / "work")) == [*map(segment_name, (2, 3))]


async def test_a_database_that_is_behind_its_saved_log_adds_nothing_to_it(rig, tmp_path):
    rig.write(3, 4)
    await rig.shipper.ship_now()
    rig.remove(4)
    (rig.log / segment_name(3)).write_bytes(segment(3, text=b"another history"))
    await rig.shipper.ship_now()
    assert rig.shipper.has_gone_back
    assert (await rig.unpacked(rig.first, tmp_path / "work"))[segment_name(3)] == segment(3)
