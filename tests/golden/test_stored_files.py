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
from swarmlet.agent.tasks.store import TaskStorage
from swarmlet.agent.volumes import stamps
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.api.server import Api
from swarmlet.consensus.core import entries
from swarmlet.consensus.core.snapshot import SnapshotStore
from swarmlet.consensus.core.wal import Wal
from swarmlet.consensus.disk import FileDisk
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.features.https.proxy.certificate_file import CertificateFile
from swarmlet.manager.replica import Replica
from swarmlet.model.logs.lines import REQUESTS
from swarmlet.node.state_dir import StateDir
from swarmlet.obs.audit_entry import AuditQuery
from swarmlet.security import backups
from swarmlet.state import claims, snapshot
from swarmlet.state.snapshot import read_backup

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import fake_engine
from tests.golden.stored_files import LINES, PASSPHRASE, SECRET, record_of
from tests.unit.api.http_client import ask

VERSIONS = ("0.3.0", "0.4.0")

since_0_4 = pytest.mark.parametrize("stored", VERSIONS[1:], indirect=True)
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
def test_the_log_of_a_route_keeps_its_requests(stored):
    [path] = [
        path
        for path in StateDir(stored / "w1").logs.glob(f"*{log_files.SUFFIX}")
        if log_files.read_record(path).origin.service_name == f"shop_web{REQUESTS}"
    ]
    blocks = (log_files.read_block(path, block) for block in log_files.list_blocks(path))
    assert any(b"GET shop.test/ 401" in line.text for block in blocks for line in block)


@since_0_4
def test_the_state_keeps_what_format_8_has_added(stored, state):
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
    assert (ledger.attempts, ledger.protected) == (written["attempts"], {"data"})
    assert_whole(json.dumps(written["pauses"]).encode(), ledger.pauses, msgspec.json)
