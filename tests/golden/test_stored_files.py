"""This version opens all that a release has stored, and loses no field of it.

The release itself wrote the files (:mod:`.stored_files`). tests/e2e/test_upgrades.py has the
releases before 0.3.0.
"""

import json
import tarfile
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from swarmlet.agent.last_leader import LastLeader
from swarmlet.agent.logs import files as log_files
from swarmlet.agent.networks.records import ForwardingFile
from swarmlet.agent.tasks.pulled_images import PulledImages
from swarmlet.agent.tasks.store import TaskStorage
from swarmlet.agent.volumes import stamps
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.api.server import Api
from swarmlet.cli.stacks import data_marks
from swarmlet.consensus.core import entries
from swarmlet.consensus.core.snapshot import SnapshotStore
from swarmlet.consensus.core.wal import Wal
from swarmlet.consensus.disk import FileDisk
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.features.cluster_backups.repository import ClusterRepository
from swarmlet.features.dashboard import peak_files
from swarmlet.features.https.proxy.certificate_file import CertificateFile
from swarmlet.features.recovery import opening
from swarmlet.features.volumes import marked_folders
from swarmlet.features.volumes.node.postgres import guards, log_repository, receiver
from swarmlet.features.volumes.node.restic import Repository
from swarmlet.manager.replica import Replica
from swarmlet.model.cluster_backups import layout
from swarmlet.model.logs.lines import REQUESTS
from swarmlet.model.recovery import RecoveryRequest
from swarmlet.model.stack_plans import PlanState
from swarmlet.node.state_dir import StateDir
from swarmlet.obs.audit_entry import AuditQuery
from swarmlet.runtime.clock import wall_clock
from swarmlet.security import backups
from swarmlet.state import claims, snapshot
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.snapshot import read_backup

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import fake_engine
from tests.fakes.images import digest_of
from tests.golden.stored_files import LINES, NOTE, PASSPHRASE, SECRET, record_of
from tests.needs import needs
from tests.unit.api.http_client import ask

VERSIONS = ("0.3.0", "0.4.0", "0.5.0", "0.6.0")

#: The admin's backup.env for the place of the cluster's backups.
ADMIN_SECRET = f"RESTIC_PASSWORD={PASSPHRASE}\n".encode()

since_0_4 = pytest.mark.parametrize("stored", VERSIONS[1:], indirect=True)
since_0_5 = pytest.mark.parametrize("stored", VERSIONS[2:], indirect=True)
since_0_6 = pytest.mark.parametrize("stored", VERSIONS[3:], indirect=True)
each_host = pytest.mark.parametrize("host", ["m1", "w1"])


@pytest.fixture(scope="module", params=VERSIONS)
def stored(request, tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("stored")
    with tarfile.open(record_of(request.param)) as tar:
        for member in filter(tarfile.TarInfo.isfile, tar):
            (folder / member.name).parent.mkdir(parents=True, exist_ok=True)
            (folder / member.name).write_bytes(tar.extractfile(member).read())
    return folder


@pytest.fixture(scope="module")
def state(stored) -> bytes:
    return backups.open_state((stored / "backup").read_bytes(), PASSPHRASE)


def lost(written, read, at=""):
    """The places of the values in ``written`` that ``read`` lacks. It may have more keys."""
    if isinstance(written, dict) and isinstance(read, dict):
        return [p for key in written for p in lost(written[key], read.get(key), f"{at}/{key}")]
    if isinstance(written, list) and isinstance(read, list) and len(written) == len(read):
        return [p for n, item in enumerate(written) for p in lost(item, read[n], f"{at}/{n}")]
    return [] if written == read else [f"{at}: {written!r} != {read!r}"]


def assert_whole(raw: bytes, value: object, codec=msgspec.msgpack) -> None:
    """Check that a value that was read from ``raw`` has all of its content."""
    assert codec.decode(raw)
    assert lost(codec.decode(raw), codec.decode(codec.encode(value))) == []


def test_a_released_backup_loads_and_serializes_to_the_same_bytes(state):
    store = read_backup(state)
    assert snapshot.snapshot_store(store)() == state
    assert SECRET.encode() in [secret.data for secret in store.secrets.all()]


def test_replaying_released_raft_files_gives_the_state_of_the_backup(stored, state):
    directory, replica = StateDir(stored / "m1"), Replica()
    with closing(FileDisk(directory.raft)) as disk:
        first = SnapshotStore(disk, directory.keyring.keys.raft).load()
        wal = Wal(disk, directory.keyring.keys.raft)
    if first.state:
        replica.load(first.state)
    for index in range(first.mark.index + 1, read_backup(state).index + 1):
        command = wal.at(index)[0]
        for proposal in entries.decode_proposals(command) if command[0] == entries.REGULAR else ():
            replica.apply(index, proposal.command)
    assert snapshot.snapshot_store(replica.view)() == state


async def test_api_responses_for_a_released_state_keep_all_values_of_that_release(
    stored, state, tmp_path
):
    answers, backend = json.loads((stored / "answers.json").read_text()), FakeBackend()
    now = answers.pop("now")
    del answers["/networks/shop_default"]["Containers"]  # these are the engine's
    backend.store, backend.now = read_backup(state), lambda: now
    async with fake_engine(tmp_path / "engine.sock") as engine:
        api = Api(backend, EngineHttpClient(unix_connector(engine.path)), FEATURE_ROUTES)
        today = {path: (await ask(api, "GET", path)).json for path in answers}
    assert all(answers.values())
    assert lost(answers, today) == []


@each_host
def test_a_node_keeps_its_identity_addresses_and_last_leader(stored, state, host):
    directory = StateDir(stored / host)
    assert read_backup(state).node(directory.load_identity().node_id).hostname == host
    assert_whole((stored / host / "node.json").read_bytes(), directory.load_node(), msgspec.json)
    position = LastLeader(directory.last_leader).position
    assert_whole(directory.last_leader.read_bytes(), position, msgspec.json)


@each_host
def test_a_node_keeps_its_tasks_and_forwarding_records(stored, host):
    directory = StateDir(stored / host)
    tasks = TaskStorage(directory.tasks)
    assert_whole(tasks.path.read_bytes()[1:], tasks.load())
    records = ForwardingFile(directory.tasks).load()
    assert_whole((directory.tasks / "forwarding").read_bytes()[1:], records)


@each_host
def test_a_proxy_keeps_the_certificates_that_the_state_has(stored, state, host):
    file = CertificateFile(StateDir(stored / host).proxy / "certificates")
    file.load()
    rows = read_backup(state).certificates
    assert rows.keys() == {"shop.test", "own.test", "ordered.example.com"}
    served = {name: (row.served.key + row.served.chain).encode() for name, row in rows.items()}
    assert file.usable.pems == served
    assert file.usable.thumbprint == read_backup(state).certificate_issuers["cluster"].thumbprint


def test_the_logs_of_removed_tasks_keep_their_lines(stored):
    lines = {}
    for path in StateDir(stored / "w1").logs.glob(f"*{log_files.SUFFIX}"):
        record, raw = log_files.read_record(path), path.read_bytes()
        assert_whole(raw[-4 - int.from_bytes(raw[-4:]) : -4], record)
        blocks = (log_files.read_block(path, block) for block in log_files.list_blocks(path))
        lines[record.origin.service_name] = [line.text for block in blocks for line in block]
    assert lines["talker"] == [f"{line}\n".encode() for line in LINES]


@since_0_4
def test_the_request_log_that_a_release_has_stored_for_a_route_can_be_read(stored):
    [path] = [
        path
        for path in StateDir(stored / "w1").logs.glob(f"*{log_files.SUFFIX}")
        if log_files.read_record(path).origin.service_name == f"shop_web{REQUESTS}"
    ]
    blocks = (log_files.read_block(path, block) for block in log_files.list_blocks(path))
    assert any(b"GET shop.test/ 401" in line.text for block in blocks for line in block)


@since_0_4
def test_a_stored_state_of_format_8_is_read_with_the_fields_that_this_format_added(stored, state):
    store = read_backup(state)
    member = store.service_by_name("shop_member")
    assert [ports for _, ports in store.listened.get(member.id)] == [(80,)]
    assert member.id in store.confined
    assert "shop" in store.claims.get(claims.STACKS)
    [client] = store.cluster.api_clients
    assert (client.deploy_only, len(client.earlier)) == (True, 1)
    [route] = store.routes.of(store.service_by_name("shop_web").id)
    assert route.options
    assert any(row.problem.advice for row in store.reported_problems.values())


def test_the_audit_log_keeps_every_entry(stored):
    log = StateDir(stored / "m1").audit_log
    lines = [line for path in log.directory.iterdir() for line in path.read_bytes().splitlines()]
    written = sorted(map(json.loads, lines), key=lambda entry: entry["Time"])
    with log.snapshot() as found:
        read = list(map(found.read, found.find(AuditQuery())))
    assert_whole(json.dumps(written).encode(), read, msgspec.json)
    assert {"service.create", "secret.create", "node.join"} <= {entry.action for entry in read}


async def test_a_volume_keeps_its_stamp_its_fencing_tokens_and_its_protection(stored, state):
    group, path = read_backup(state).volumes.get("data"), StateDir(stored / "w1").volumes
    assert await stamps.read_stamp(stored / "volume" / "_data") >= group.stamp > 0
    ledger, written = VolumeLedger(path), json.loads(path.read_text())
    assert (ledger.attempts, ledger.protected) == (written["attempts"], set(written["protected"]))
    assert "data" in ledger.protected
    assert_whole(json.dumps(written["pauses"]).encode(), ledger.pauses, msgspec.json)


@since_0_5
def test_a_stored_state_of_format_9_is_read_with_the_fields_that_this_format_added(stored, state):
    store = read_backup(state)
    assert list(store.stopped) == [store.service_by_name("resting").id]
    assert store.cluster.volume_policy == "move"
    settings = store.cluster_backups
    assert settings.password == PASSPHRASE
    assert (settings.schedule, settings.keep) == ("0 5 1 1 *", "3,7d")
    assert progress_of(store).backup_id
    notes = store.volumes.get("notes")
    assert notes.by_default
    assert notes.backup_record(settings.volumes_repository).data_at


@since_0_5
@each_host
def test_the_usage_peaks_that_a_release_has_stored_can_be_read(stored, host):
    folder, windows = StateDir(stored / host).peaks, []
    for path in folder.iterdir():
        header, *lines = path.read_bytes().split(b"\n")
        read = peak_files.decode_lines(peak_files.read_lines(folder, int(header.split()[-1])))
        for line, window in zip(lines, read, strict=True):
            assert_whole(line.partition(b" ")[2], window, msgspec.json)
        windows += read
    assert any(service.memory for window in windows for service in window.services)


@since_0_5
def test_a_node_knows_which_images_the_cluster_has_pulled(stored):
    path = StateDir(stored / "w1").pulled_images
    images, written = PulledImages(path).images, json.loads(path.read_text())["images"]
    assert images.keys() == written.keys()
    assert_whole(json.dumps(written).encode(), images, msgspec.json)
    assert any(tag.endswith("/public:1") for image in images.values() for tag in image.tags)


@since_0_5
@needs("restic")
async def test_state_manifest_and_images_can_be_read_from_the_backups_of_a_release(
    stored, state, tmp_path
):
    store = read_backup(state)
    repository = ClusterRepository(str(stored / "place"), ADMIN_SECRET, tmp_path / "cache")
    saved = (await repository.states())[-1]
    assert (saved.id, saved.cluster_id) == (progress_of(store).backup_id, store.cluster.id)

    raw = await repository._read(saved.id, layout.MANIFEST_FILE)
    manifest = msgspec.json.decode(raw, type=layout.BackupManifest)
    assert_whole(raw, manifest, msgspec.json)
    assert (manifest.format, manifest.generation) == (1, saved.generation)
    assert {volume.name for volume in manifest.volumes} >= {"data", "notes"}
    assert {image.snapshot for image in manifest.images} == set(saved.images.values())

    blobs, folder = store.images.resolve("kept:1").blobs, tmp_path / "blobs"
    folder.mkdir()
    await repository.restore_image(saved.images[layout.image_key(blobs)], folder)
    assert {p.name: digest_of(p.read_bytes()) for p in folder.iterdir()} == {d: d for d in blobs}


@since_0_5
@needs("restic")
async def test_the_password_for_nodes_restores_a_volume_from_the_backups_of_a_release(
    stored, state, tmp_path
):
    store = read_backup(state)
    location = layout.volumes_repository(str(stored / "place"))
    repository = Repository(location, store.cluster_backups.volumes_secret, tmp_path / "cache")
    backup = [each for each in await repository.backups() if "notes" in each.names][-1]
    assert store.volumes.get("notes").is_latest(backup.id)
    assert (backup.names, backup.size) == (("notes",), len(NOTE))
    assert backup.cluster_id == store.cluster.id
    await repository.restore(backup, backup.names, tmp_path)
    assert (tmp_path / "notes/_data/note").read_text() == NOTE


@since_0_5
@needs("restic")
async def test_a_recovery_can_begin_from_a_copy_of_the_backups_of_a_release(stored, state):
    place = str(stored / "place")
    request = RecoveryRequest(source=place, secret=ADMIN_SECRET)
    found = await opening.describe(await opening.open_backup(request, wall_clock()))
    assert found.services == len(list(read_backup(state).services()))
    assert found.images
    assert found.missing_images == ()
    [notes] = [volume for volume in found.volumes if volume.names == ("notes",)]
    assert (notes.repository, notes.problem) == (layout.volumes_repository(place), "")


@since_0_6
def test_a_stored_state_of_format_10_is_read_with_the_fields_that_this_format_added(stored, state):
    store = read_backup(state)
    assert store.plans["shop"][-1].state is PlanState.SUCCEEDED
    assert store.deployments["diary"][-1].origin.files == ("compose.yml",)
    assert store.repository_checks
    rows = store.volumes.get("rows")
    assert (rows.database.service_id, rows.database.path) == (
        store.service_by_name("pg").id,
        "rows",
    )
    assert [copy.is_complete for copy in rows.copies] == [True]
    assert rows.backup_record(store.cluster_backups.volumes_repository).kept


@since_0_6
def test_a_databases_node_and_its_copy_still_know_each_other(stored, state):
    rows = read_backup(state).volumes.get("rows")
    raw = StateDir(stored / "w1").databases.read_bytes()
    orders = msgspec.json.decode(raw, type=guards._OrdersFile)
    assert_whole(raw, orders, msgspec.json)
    [order] = orders.orders
    assert [each.term for each in order.receivers] == [copy.term for copy in rows.copies]

    raw = (stored / "copy" / receiver._SOURCE_FILE).read_bytes()
    source = msgspec.json.decode(raw, type=receiver.SnapshotSource)
    assert_whole(raw, source, msgspec.json)
    assert (source.node_id, source.database.series) == (rows.primary, rows.database.series)


@since_0_6
@needs("restic")
async def test_the_saved_log_of_a_release_opens_and_follows_its_backup(stored, state, tmp_path):
    store = read_backup(state)
    location = layout.volumes_repository(str(stored / "place"))
    repository = Repository(location, store.cluster_backups.volumes_secret, tmp_path / "cache")
    base = log_repository.bases_of(await repository.backups(), "rows")[-1]
    assert store.volumes.get("rows").is_latest(base.backup_id)
    log = await log_repository.LogRepository.below(repository, "rows")
    piece = max(await log.pieces(), key=lambda each: each.at)
    assert (piece.series, piece.backup_id) == (base.series, base.backup_id)
    assert int(piece.first, 16) == int(base.segment, 16) + 1
    assert piece.at > base.data_at


@since_0_6
def test_the_marks_of_a_project_still_name_the_volumes_of_its_folders(stored, state):
    marks = {}
    for _, mark in data_marks.stored_below(str(stored / "diary")):
        assert read_backup(state).volumes.get(mark.volume)
        marks[mark.name] = mark
    assert marks.keys() == {"./data", "./sent"}
    assert marks["./sent"].has_own_files
    assert not marks["./data"].has_own_files
    assert marked_folders.volumes_behind(str(stored / "diary/data")) == [marks["./data"].volume]
