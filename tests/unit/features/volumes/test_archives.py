"""Files out of a backup and archives into a volume, through the API, with real tar and restic."""

import gzip
import io
import lzma
import os
import tarfile
from unittest import mock
from urllib.parse import urlencode

import h11
import pytest
import trio
import trio.testing
from swarmlet.agent.volumes.stamps import write_stamp
from swarmlet.control.cluster_backups import health
from swarmlet.control.volumes import operations
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.restic import NEW_VOLUME, Repository
from swarmlet.model.specs import Availability
from swarmlet.model.volumes.checks import RepositoryCheck
from swarmlet.model.volumes.records import BackupRecord, VolumeGroup
from swarmlet.model.volumes.requests import SNAPSHOTS
from swarmlet.state.commands import PutRepositoryCheck, PutSecret

from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_secret
from tests.needs import needs
from tests.unit.api.http_client import ask, connected
from tests.unit.features.volumes.test_route_guards import cluster
from tests.unit.features.volumes.test_server import put, server_of
from tests.waiting import eventually

__all__ = ["cluster"]

SECRET = b"RESTIC_PASSWORD=x"


@pytest.fixture(autouse=True)
def _no_flush(monkeypatch):
    monkeypatch.setattr(files, "flush", mock.AsyncMock())  # it would flush the whole machine


def tar_of(entries, user=0):
    """An archive. A text is a file's content, None a folder, and a tuple the target of a link."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for name, value in entries.items():
            entry = tarfile.TarInfo(name)
            entry.uid = entry.gid = user
            if value is None:
                entry.type, entry.mode = tarfile.DIRTYPE, 0o750
            elif isinstance(value, tuple):
                entry.type, entry.linkname = tarfile.SYMTYPE, value[0]
            else:
                entry.size = len(value)
            archive.addfile(entry, io.BytesIO(value.encode()) if entry.isreg() else None)
    return content.getvalue()


def entries_of(data):
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        return {
            entry.name: archive.extractfile(entry).read().decode()
            if entry.isreg()
            else entry.linkname or None
            for entry in archive
        }


def work_folders(cluster):
    return [path for e in cluster.engines.values() for path in e.root.glob(f"{SNAPSHOTS}/.work/*")]


# --- out of a backup ------------------------------------------------------------------------------


async def back_up(cluster, tmp_path, *marks):
    place = tmp_path / "repository"
    repository = Repository(str(place), SECRET, tmp_path / "cache")
    await repository.open(create=True)
    repository.marks = list(marks)
    await repository.save("volume", [cluster.engines["n1"].folder()], parent="", after=0)
    if not cluster.world.store.secrets.get("id-key"):
        cluster.world.ok(PutSecret(secret=a_secret("key", data=SECRET), expect=0))
        cluster.world.service(
            with_volumes("web", "data", backup_to=str(place), backup_secret="key")
        )
    return (await repository.backups())[-1].id


async def read(cluster, path, **query):
    query = urlencode({"path": path, **query})
    return await ask(cluster.api, "GET", f"/swarmlet/volumes/data/archive?{query}")


@needs("restic")
async def test_damage_found_while_downloading_files_of_a_backup_is_listed_as_a_problem(
    cluster, tmp_path
):
    (cluster.engines["n1"].folder() / "rows").write_bytes(os.urandom(20_000))
    ident = await back_up(cluster, tmp_path)
    record = BackupRecord(repository=str(tmp_path / "repository"))
    cluster.world.ok(operations.write(operations.with_record(cluster.world.group(), record)))
    pack = max(tmp_path.glob("repository/data/*/*"), key=lambda path: path.stat().st_size)
    altered = bytes(100) + pack.read_bytes()[100:]
    pack.unlink()
    pack.write_bytes(altered)
    assert "is damaged" in (await read(cluster, "rows")).message
    (problem,) = health.repository_problems(cluster.world.store)
    assert pack.name[:8] in problem.advice
    assert ident[:8] in problem.reason
    assert cluster.world.group().owed_since


@needs("restic")
async def test_the_backup_list_shows_a_reappeared_backup_as_intact_and_names_other_repositories(
    cluster, tmp_path
):
    put(cluster.engines["n1"].folder() / "rows", "one")
    ident = await back_up(cluster, tmp_path)
    check = RepositoryCheck(repository=str(tmp_path / "repository"), given_up=(ident[:8],))
    group = operations.with_record(cluster.world.group(), BackupRecord(repository="/former"))
    cluster.world.ok(operations.write(group), PutRepositoryCheck(check=check))
    listing = (await ask(cluster.api, "GET", "/swarmlet/volumes/data/backups")).json
    assert [backup["Damaged"] for backup in listing["Backups"]] == [False]
    assert "--from /former --secret SECRET" in listing["Notes"][0]


@needs("restic")
async def test_the_error_for_a_damaged_key_points_to_the_repositorys_keys_folder(cluster, tmp_path):
    await back_up(cluster, tmp_path)
    os.truncate(next(tmp_path.glob("repository/keys/*")), 100)
    assert "a file in the repository's folder keys" in (await read(cluster, "rows")).message


@needs("restic")
async def test_downloading_a_path_of_a_backup_gives_an_archive_of_only_that_path(cluster, tmp_path):
    data = cluster.engines["n1"].folder()
    odd = r"-a [1]*\t.txt"
    for name in ("top", f"up/{odd}", "up/-a 1t.txt"):
        put(data / name, "old")
    (data / "link").symlink_to("up")
    old = await back_up(cluster, tmp_path)
    put(data / "top", "new")
    await back_up(cluster, tmp_path)

    assert entries_of((await read(cluster, "/top", backup=old[:8])).body) == {"top": "old"}
    assert entries_of((await read(cluster, "top", node="n3")).body) == {"top": "new"}
    assert entries_of((await read(cluster, f"up/{odd}")).body) == {odd: "old"}
    assert entries_of((await read(cluster, "link")).body) == {"link": "up"}
    assert set(entries_of((await read(cluster, "up/.")).body)) == {".", f"./{odd}", "./-a 1t.txt"}
    missing = await read(cluster, "up/*")
    assert (missing.status, "has no file or folder /up/*" in missing.message) == (404, True)
    assert "no such backup" in (await read(cluster, "top", backup="0" * 8)).message
    assert not work_folders(cluster)


@needs("restic")
async def test_reading_a_file_of_a_recreated_volume_needs_the_id_of_a_backup(cluster, tmp_path):
    put(cluster.engines["n1"].folder() / "top", "old")
    earlier = await back_up(cluster, tmp_path)
    await back_up(cluster, tmp_path, NEW_VOLUME)
    assert f"--backup {earlier[:8]}" in (await read(cluster, "top")).message
    listed = (await ask(cluster.api, "GET", "/swarmlet/volumes/data/backups")).json["Backups"]
    assert [backup["OfNewVolume"] for backup in listed] == [False, True]


@pytest.mark.parametrize("path", ["out/secret", "out/.", "../../../outside/secret", "a/../.."])
async def test_no_path_in_a_backup_can_be_used_to_read_files_of_the_node(cluster, tmp_path, path):
    put(tmp_path / "outside/secret", "of the node")
    archive = tmp_path / "backup.tar"
    archive.write_bytes(tar_of({"data/_data/out": (str(tmp_path / "outside"),)}))
    assert (await read(cluster, "out", repository=str(archive))).status == 200
    reply = await read(cluster, path, repository=str(archive))
    assert reply.status == (400 if ".." in path else 404)


async def test_a_node_stops_fetching_files_when_the_client_is_gone(cluster, monkeypatch):
    has_begun, has_ended = trio.Event(), trio.Event()

    async def fetch(*_):
        has_begun.set()
        try:
            await trio.sleep_forever()
        finally:
            has_ended.set()

    monkeypatch.setattr("swarmlet.features.volumes.node.downloads._restore", fetch)
    target = "/swarmlet/volumes/data/archive?repository=/b.tar"
    async with connected(cluster.api.http) as client:
        head = h11.Request(method="GET", target=target, headers=[("Host", "x")])
        await client.send(head, h11.EndOfMessage())
        await has_begun.wait()
    await has_ended.wait()


# --- into a volume --------------------------------------------------------------------------------


async def upload(cluster, archive, volume="data", **query):
    target = f"/swarmlet/volumes/{volume}/upload?{urlencode(query)}"
    return await ask(cluster.api, "PUT", target, archive)


def folder_of(cluster, reply, number=0):
    return cluster.engines[reply.json["NodeID"]].folder(reply.json["Volumes"][number])


def files_in(folder):
    return {str(p.relative_to(folder)): p.read_text() for p in folder.rglob("*") if p.is_file()}


def volumes_of(cluster):
    return [name for engine in cluster.engines.values() for name in engine.labels]


@pytest.mark.parametrize(
    "compress", [bytes, gzip.compress, pytest.param(lzma.compress, marks=needs("xz"))]
)
async def test_an_upload_is_unpacked_into_a_separate_volume_on_the_target_volumes_node(
    cluster, compress
):
    cluster.world.ok(operations.write(VolumeGroup(names=("far",), primary="n3")))
    await cluster.create("far", "n3")
    put(cluster.engines["n3"].folder("far") / "present", "kept")
    content = {".hidden": "one", "sub/large": "x" * 300_000}
    reply = await upload(cluster, compress(tar_of(content)), "far")
    assert (reply.json["NodeID"], reply.json["Warnings"]) == ("n3", [])
    assert files_in(folder_of(cluster, reply)) == content
    assert files_in(cluster.engines["n3"].folder("far")) == {"present": "kept"}


WHOLE = tar_of({"a": "1" * 512, "b": "2"})


@pytest.mark.parametrize(
    ("archive", "said"),
    [
        (WHOLE[:1024], "ends early"),
        (WHOLE[:800], "cannot be unpacked"),
        (gzip.compress(WHOLE)[:-4], "cannot be unpacked"),
        (b"create table t;\n" * 50_000, "is no tar archive"),
        (b"", "is no tar archive"),
        (tar_of({".": None}), "is empty"),
        (tar_of({"a": "1", "../b": "2"}), "cannot be unpacked"),
    ],
    ids=["between-files", "in-a-file", "gzip", "no-tar", "nothing", "no-files", "dots"],
)
async def test_a_damaged_or_empty_upload_leaves_nothing(cluster, archive, said):
    assert said in (await upload(cluster, archive)).message
    assert (volumes_of(cluster), work_folders(cluster)) == (["data"], [])


async def test_an_upload_that_breaks_off_leaves_nothing_even_if_its_archive_looks_complete(cluster):
    headers = [("Host", "x"), ("Transfer-Encoding", "chunked")]
    head = h11.Request(method="PUT", target="/swarmlet/volumes/data/upload", headers=headers)
    async with connected(cluster.api.http) as client:
        await client.send(head, h11.Data(data=WHOLE))
        while not any((work / "top/b").exists() for work in work_folders(cluster)):  # noqa: ASYNC110
            await trio.sleep(0.01)
    while work_folders(cluster):  # noqa: ASYNC110 - the node has no event for it
        await trio.sleep(0.01)
    assert volumes_of(cluster) == ["data"]


async def test_an_upload_does_not_fill_the_disk(cluster, monkeypatch):
    monkeypatch.setattr(files, "free_space", mock.AsyncMock(return_value=files.RESERVE - 1))
    assert "would leave less than" in (await upload(cluster, WHOLE)).message


async def test_files_that_are_one_folder_too_deep_do_not_replace_a_database(cluster):
    archive = tar_of({"var/db/PG_VERSION": "17", "var/db/base": "rows", "._var": ""})
    assert "--subpath var/db" in (await upload(cluster, archive)).json["Warnings"][0]
    put(cluster.engines["n1"].folder() / "PG_VERSION", "17")
    assert "--subpath var/db;" in (await upload(cluster, archive)).json["advice"]
    inner = await upload(cluster, archive, subpath="./var/db/")
    assert set(files_in(folder_of(cluster, inner))) == {"PG_VERSION", "base"}
    whole = await upload(cluster, archive, subpath=".")
    assert "var/db/base" in files_in(folder_of(cluster, whole))
    put(cluster.engines["n1"].folder() / "var/older", "rows")
    assert (await upload(cluster, archive)).json["Warnings"] == []


@pytest.mark.parametrize("subpath", ["typo", "out"])
async def test_a_subpath_must_be_a_folder_of_the_upload(cluster, tmp_path, subpath):
    put(tmp_path / "outside/secret", "of the node")
    archive = tar_of({"out": (str(tmp_path / "outside"),)})
    assert "has no folder" in (await upload(cluster, archive, subpath=subpath)).message


async def test_the_volumes_in_the_archive_of_a_backup_are_restored_together(cluster):
    cluster.world.service(with_volumes("web", "data", "wal", volumes_policy="stay"))
    cluster.world.rest()
    archive = tar_of({f"{name}/_data/file": name for name in ("data", "other", "wal")})
    reply = await upload(cluster, archive)
    assert reply.json["Warnings"] == ["volume other of the archive is left out"]
    await cluster.post("data/restore", Repository=reply.json["Volumes"][0])
    sources = cluster.world.group().requested.backup.sources
    restored = {name: files_in(cluster.engines["n1"].folder(s)) for name, s in sources.items()}
    assert restored == {"data": {"file": "data"}, "wal": {"file": "wal"}}
    assert "has the volumes data, other, wal" in (await upload(cluster, archive, "new")).message


@needs("root", "rsync")
@pytest.mark.parametrize(
    ("present", "entries", "expected"),
    [
        (33, {".": None, "sub": None, "sub/a": "", "b": ""}, 33),
        (0, {".": None, "sub": None, "sub/a": "", "b": ""}, 501),
        (0, {"sub/a": "", "b": ""}, 501),
    ],
    ids=["of-a-laptop", "volume-of-root", "without-folders"],
)
async def test_the_service_can_write_to_uploaded_files(cluster, present, entries, expected):
    os.chown(cluster.engines["n1"].folder(), present, present)
    folder = folder_of(cluster, await upload(cluster, tar_of(entries, user=501)))
    assert {path.stat().st_uid for path in (folder, *folder.rglob("*"))} == {expected}


@needs("root", "rsync")
async def test_an_upload_with_several_owners_keeps_them_and_the_volumes_top_folder_is_unchanged(
    cluster,
):
    present = cluster.engines["n1"].folder()
    os.chown(present, 33, 33)
    present.chmod(0o700)
    archive = tar_of({"a": ""}, user=7)[:512] + tar_of({"b": ""}, user=8)
    folder = folder_of(cluster, await upload(cluster, archive))
    assert [(folder / name).stat().st_uid for name in (".", "a", "b")] == [33, 7, 8]
    assert folder.stat().st_mode & 0o777 == 0o700


async def test_an_upload_that_could_not_be_restored_is_refused_before_it_is_sent(cluster):
    cluster.lose("n1")
    assert (await upload(cluster, WHOLE)).json["advice"] == "name a node with --node"
    assert (await upload(cluster, WHOLE, node="n3")).json["NodeID"] == "n3"


async def test_an_upload_does_not_take_a_volume_away_from_those_mounted_with_it(cluster):
    cluster.world.service(with_volumes("web", "data", "wal", volumes_policy="stay"))
    cluster.world.rest()
    assert "stays together" in (await upload(cluster, WHOLE, node="n3")).message


async def test_the_next_daemon_removes_what_an_upload_has_left_in_a_crash(cluster, nursery):
    engine = cluster.engines["n3"]
    await upload(cluster, b"no archive", node="n3")
    put(engine.root / SNAPSHOTS / ".work/0/half", "of the files")
    assert work_folders(cluster)
    nursery.start_soon(server_of(engine).run)
    await eventually(lambda: not work_folders(cluster))


async def test_a_new_volume_is_not_made_on_a_drained_manager(cluster):
    cluster.world.availability("n1", Availability.DRAIN)
    assert (await upload(cluster, WHOLE, "new")).json["NodeID"] == "n2"


# --- out of a volume ------------------------------------------------------------------------------


async def test_an_export_has_the_present_files_and_follows_no_link(cluster, tmp_path):
    data = cluster.engines["n1"].folder()
    put(data / "rows", "one")
    put(tmp_path / "outside/key", "of the node")
    (data / "link").symlink_to(tmp_path / "outside")

    async def export(entry):
        return await ask(cluster.api, "GET", f"/swarmlet/volumes/data/export?entry={entry}")

    assert (await export("")).status >= 400  # without its stamp, it may be a new volume
    await write_stamp(data, cluster.world.group().stamp)
    assert entries_of((await export("")).body)["./rows"] == "one"
    assert entries_of((await export("link/")).body) == {"link": str(tmp_path / "outside")}
    for entry, status in {"link/key": 400, "..": 400, "missing": 404}.items():
        assert (await export(entry)).status == status
