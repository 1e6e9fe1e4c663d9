"""``system backup`` and ``system restore``: their files, and the cluster that comes back."""

import base64

import pytest
from swarmlet.security import backups

from tests.commands.outages import lose_quorum
from tests.sim.cluster.engine import read_writes
from tests.sim.cluster.keeper import writer_spec

BACKUP = ("system", "backup", "--passphrase-file", "words", "all.swarm")
RESTORE = ("system", "restore", "--passphrase-file", "words", "all.swarm")


@pytest.fixture
def cluster(make_cluster):
    """A manager with a secret, and the new machine n2."""
    cluster = make_cluster(spare=1)
    cluster.ok("secret", "create", "precious", "-", stdin="x")
    return cluster


@pytest.fixture(autouse=True)
def file(tmp_path):
    (tmp_path / "words").write_text("correct horse\r\nnot this line\n")
    return tmp_path / "all.swarm"


def state_of(cluster):
    return base64.b64decode(cluster.get("/swarmlet/backup")["State"])


def test_backup_is_encrypted_and_readable_only_by_its_owner(cluster, file):
    """This also holds if it replaces a world-readable file."""
    file.write_text("older")
    file.chmod(0o644)
    cluster.ok(*BACKUP)
    assert file.stat().st_mode & 0o777 == 0o600
    assert state_of(cluster) not in file.read_bytes()
    assert backups.open_state(file.read_bytes(), "correct horse") == state_of(cluster)


def test_restore_brings_the_state_back_and_prints_the_join_command(cluster, file):
    cluster.ok("node", "update", "--label-add", "disk=ssd", "n1")
    cluster.ok("update", "--autolock")
    cluster.ok(*BACKUP)
    token = cluster.get("/swarm")["JoinTokens"]["Worker"]
    cluster.machines["n1"].power_off()
    result = cluster.ok(*RESTORE, "--advertise-addr", "203.0.113.9", on="n2")
    assert result.out == f"swarmlet join --token {token} 203.0.113.9:2377\n"
    assert f"as it was at {backups.read_header(file.read_bytes()).taken}" in result.err
    assert cluster.ok("unlock-key", "-q", on="n2").out in result.err
    assert "n1  manager  disk=ssd" in result.err
    assert "precious" in cluster.ok("secret", "ls", on="n2").out


def test_a_restore_on_a_surviving_worker_keeps_the_volumes_that_it_still_has(make_cluster):
    cluster = make_cluster(workers=1)
    engine = cluster.machines["n2"].engine
    for name in ("data", "other"):
        engine.create_volume(name, {})
        cluster.create(writer_spec(f"db-{name}", name, {}))
    cluster.sleep(2)  # both have data
    cluster.ok(*BACKUP)
    cluster.ok("volume", "move", "other", "n1")
    cluster.sleep(5)  # n2 learns of the move
    cluster.machines["n1"].power_off()
    before = read_writes(engine.folder("data"))
    result = cluster.ok(*RESTORE, on="n2")
    assert "volume other is no longer on this machine" in result.err
    assert len(cluster.sent("POST /swarmlet/volumes/other/move")) == 1, "only the earlier one"
    assert "Volume data keeps the data" in result.err
    cluster.until(lambda: engine.running("db-data"))
    assert set(read_writes(engine.folder("data"))) >= set(before) > set()


def test_backup_without_a_quorum_warns_that_it_may_be_old(make_cluster, file):
    cluster = make_cluster(managers=2)
    lose_quorum(cluster)
    assert "may be old: the swarm has no leader" in cluster.ok(*BACKUP).err
    assert file.exists()


def test_nothing_is_written_or_sent_without_a_passphrase(cli, cluster, file, tmp_path):
    cluster.ok(*BACKUP)
    old = file.read_bytes()
    (tmp_path / "empty").write_text("\n")
    for given in ((), ("--passphrase-file", "empty")):
        assert cli("system", "backup", *given, file).status
        assert cli("system", "restore", *given, file, on="n2").status
    assert file.read_bytes() == old
    assert not cluster.sent("POST /swarmlet/restore")


def test_a_restore_while_the_old_cluster_still_runs_needs_force_and_a_confirmation(cli, cluster):
    cluster.ok(*BACKUP)
    assert "--force" in cli(*RESTORE, on="n2").err
    unconfirmed = cluster.start(*RESTORE, "--force", on="n2")
    assert (cluster.finish(unconfirmed).status, unconfirmed.requests) == (7, [])
    assert not cluster.machines["n2"].membership
    cluster.ok(*RESTORE, "--force", "--yes", on="n2")
    assert cluster.machines["n2"].manager


def test_a_byte_order_mark_is_no_part_of_a_passphrase_except_in_older_backups(cluster, file):
    file.with_name("words").write_text("\ufeffcorrect horse\r\n")
    cluster.ok(*BACKUP)
    state = backups.open_state(file.read_bytes(), "correct horse")
    file.write_bytes(backups.seal(state, "\ufeffcorrect horse", taken_at=""))
    cluster.machines["n1"].power_off()
    cluster.ok(*RESTORE, on="n2")
    assert "precious" in cluster.ok("secret", "ls", on="n2").out
