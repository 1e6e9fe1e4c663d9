"""When the node of a database's copy refuses to receive its log, or to replay it."""

import shutil
from contextlib import nullcontext
from unittest import mock

import pytest
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import STREAM_LOG, RequestRefused, StreamLog
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres.programs import ProgramEnd
from swarmlet.features.volumes.node.postgres.receiver import LogReceivers, note_source
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.requests import InstallVolumes, TryCopy
from swarmlet.rpc.core.messages import Peer

from tests.fakes.nodes import NodeNetwork
from tests.fakes.wal import segment, segment_name
from tests.unit.features.volumes.test_server import FolderEngine

SNAPSHOT = 5


class FailingPrograms:
    """Stands in for the containers with PostgreSQL's programs. Each one gives up at once."""

    def __init__(self):
        self.names = []

    def started(self, _database, program):
        self.names.append(program.name)
        return nullcontext(self)

    async def wait(self):
        return ProgramEnd(1, "FATAL: out of memory")

    async def run(self, database, program):
        async with self.started(database, program):
            return await self.wait()

    async def remove(self, _name):
        """No container is left."""


class Copy:
    """Node b, which gets a snapshot of the database on node a."""

    def __init__(self, root, nursery):
        self.storage = VolumeStorage(FolderEngine(root / "b"), VolumeLedger(root / "volumes.json"))
        self.programs = FailingPrograms()
        self.receivers = LogReceivers(self.storage, self.programs)
        network = NodeNetwork(nursery, "a", "b")
        network.add("b").handle_stream(STREAM_LOG, self.receivers.serve)
        self._source = network.add("a")
        self._work = root / "work"

    async def add_snapshot(self, image="sha256:1"):
        top = await self.storage.data("data", SNAPSHOT)
        for name in ("pg_wal", "pg_replslot", "pg_tblspc"):
            (top / name).mkdir(parents=True, exist_ok=True)
        (top / "pg_wal" / segment_name(1)).write_bytes(segment(1))
        await note_source(top, "data", "a", DatabaseAccess(path="data", image=image))

    async def offer_log(self):
        """Returns the error. Even a receiver that fails leaves the folder for its log."""
        request = StreamLog(
            volume="data", snapshot=SNAPSHOT, term=1, is_required=False, user="u", password=""
        )
        return (await self._source.call(Peer("b", "b"), STREAM_LOG, request)).error

    async def try_replay(self):
        self._work.mkdir()
        request = TryCopy(names=("data",), attempt=9, snapshot=SNAPSHOT)
        await self.receivers.replay_duplicate(request, self._work)


@pytest.fixture
async def copy(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(files, "flush", mock.AsyncMock())  # it would flush the whole machine
    copy = Copy(tmp_path, nursery)
    await copy.add_snapshot()
    return copy


async def test_the_databases_node_learns_why_a_receiver_has_not_connected(copy):
    assert await copy.offer_log() == "pg_receivewal fails: FATAL: out of memory"


async def test_no_log_is_received_on_a_nearly_full_disk(copy, monkeypatch):
    monkeypatch.setattr(files, "RESERVE", 1 << 60)
    assert "its disk has only" in await copy.offer_log()
    assert not copy.programs.names


async def test_no_log_is_received_without_the_services_image(copy):
    await copy.add_snapshot(image="")
    assert await copy.offer_log() == "it could not get the service's image"
    assert not copy.programs.names


async def test_a_copy_does_not_take_over_if_postgres_fails_in_its_replay(copy):
    await copy.offer_log()
    request = InstallVolumes(names=("data",), attempt=9, snapshot=SNAPSHOT, labels={})
    with pytest.raises(FailedPrecondition, match="cannot be replayed: FATAL: out of memory"):
        await copy.receivers.take_over(request)


@pytest.mark.parametrize("loss", ["removed", "of another history"])
async def test_a_trial_replay_fails_if_the_received_log_is_lost(copy, loss):
    await copy.offer_log()
    home = await copy.storage.log_folder("data")
    if loss == "removed":
        shutil.rmtree(home / "log")
    else:
        (home / "history").write_text("another\n")
    with pytest.raises(FailedPrecondition, match="has lost the log") as raised:
        await copy.try_replay()
    assert not isinstance(raised.value, RequestRefused)


async def test_a_trial_replay_of_a_replaced_snapshot_does_not_count_against_the_copy(copy):
    await copy.offer_log()
    await copy.storage.prune("data")
    with pytest.raises(RequestRefused, match="a newer snapshot has replaced"):
        await copy.try_replay()


async def test_a_snapshot_that_is_replaced_while_it_is_duplicated_is_not_tried(copy, monkeypatch):
    await copy.offer_log()
    run = files.run

    async def run_and_replace(*argv, **options):
        output = await run(*argv, **options)
        if "--link" in argv:
            await copy.storage.prune("data")
        return output

    monkeypatch.setattr(files, "run", run_and_replace)
    with pytest.raises(RequestRefused, match="a newer snapshot has replaced"):
        await copy.try_replay()
