"""Turning the backups on, and the leader's backups of the state, with real restic."""

import json
import os
import shutil
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.control.cluster_backups import health, timing
from swarmlet.errors import FailedPrecondition, InvalidInput, NotFound
from swarmlet.features.cluster_backups.leader import StateSaver
from swarmlet.features.cluster_backups.node import BackupPlace, EnableBackups
from swarmlet.features.cluster_backups.repository import WrongBackupPassword
from swarmlet.features.images.node import NodeImages
from swarmlet.features.volumes.messages import VOLUME, error_reply
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.restic import Repository, WrongPassword
from swarmlet.features.volumes.node.restores import read_backups
from swarmlet.manager.loops import feed_changes
from swarmlet.model.objects import NodeState, NodeStatus, StoredImage
from swarmlet.model.volumes.requests import VolumeReply
from swarmlet.runtime.clock import wall_clock
from swarmlet.security import backups
from swarmlet.state import snapshot
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.commands import (
    FORMAT,
    PutImage,
    PutRepositoryCheck,
    PutSecret,
    PutService,
    RequestClusterBackup,
    SetClusterBackups,
)

from tests.fakes.nodes import NodeNetwork, feature_context, leader_context
from tests.fakes.restic import add_key, create_repository
from tests.fakes.world import a_secret, a_service
from tests.needs import needs
from tests.unit.manager.rig import NOW, Rig

pytestmark = needs("restic")

SECRET = b"RESTIC_PASSWORD=of the admin\n"
DIGEST = "sha256:" + "a" * 64


@pytest.fixture(autouse=True)
def _quick_keys(monkeypatch):
    """Make keys that open quickly. The tests with engines run these commands of restic."""
    run = files.run
    master_keys = {}

    async def run_or_make_key(*argv, **options):
        if argv[:2] not in {("restic", "init"), ("restic", "key")} or "--help" in argv:
            return await run(*argv, **options)
        folder = Path(options["env"]["RESTIC_REPOSITORY"])
        if argv[1] == "init":
            master_keys[folder] = create_repository(folder, options["env"]["RESTIC_PASSWORD"])
        else:
            add_key(folder, master_keys[folder], options["stdin"].decode())
        return b""

    monkeypatch.setattr(files, "run", run_or_make_key)
    monkeypatch.setattr(backups, "_COST", {"n": 2, "r": 1, "p": 1})
    monkeypatch.setattr(timing, "SETTLE", 0)
    monkeypatch.setattr(timing, "MIN_GAP", 0)


class Cluster:
    """A manager and a worker. ``node_errors`` are what a node answers to a look at the place."""

    def __init__(self, root, nursery):
        self.rig, self.nursery, self.root = Rig(), nursery, root
        self.place = str(root / "place")
        self.node_errors = {}
        #: What some nodes have at the path of the place.
        self.folders = {}
        self.fetched = []
        network = NodeNetwork(nursery, "m1", "w1")
        for name in network.members:
            network.add(name).handle(VOLUME, self._answer_as(name))
        images = mock.Mock(NodeImages, service=mock.AsyncMock(return_value=self))
        manager = SimpleNamespace(replica=self.rig.replica, proposer=self.rig.proposer)
        manager.leader = self.leadership = SimpleNamespace(generation=0)
        self.context = feature_context(
            nodes=network.nodes["m1"], manager=lambda: manager, directory=root, parts=[images]
        )
        self.part = BackupPlace(self.context)
        self.context.parts.append(self.part)

    @property
    def view(self):
        return self.rig.replica.view

    def _answer_as(self, name):
        async def answer(request, _caller):
            if error := self.node_errors.get(name):
                return VolumeReply(error=error)
            location = request.backup.repository
            if name in self.folders:
                location = location.replace(self.place, self.folders[name])
            try:
                await read_backups(location, request.secret, self.root / "cache", {})
            except FailedPrecondition as exc:
                return error_reply(exc)
            return VolumeReply()

        return answer

    @asynccontextmanager
    async def on_disk(self, image):
        self.fetched.append(image.id)
        if not (self.root / DIGEST).exists():
            raise NotFound("no node has it")
        yield self.root

    async def form(self):
        await self.rig.proposer.adopt_format(FORMAT)
        await self.rig.init_cluster()
        await self.rig.node("w1")
        for node in list(self.view.nodes()):
            self.view.put_node(replace(node, status=NodeStatus(state=NodeState.READY, since=NOW)))

    async def enable(self, secret=SECRET, **fields):
        request = EnableBackups(place=self.place, secret=secret, **fields)
        return await self.part._answer(request, "m1")

    def lead(self):
        rig = self.rig
        leader = leader_context(replica=rig.replica, proposer=rig.proposer, now=wall_clock)
        self.saver = saver = StateSaver(leader._replace(generation=0), self.context)
        self.nursery.start_soon(saver.run)
        self.nursery.start_soon(feed_changes, rig.replica, [saver])

    async def wait(self, condition):
        with self.rig.replica.watch() as watch:
            while not condition(progress_of(self.view)):
                await watch.wait()
                watch.take()
        return progress_of(self.view)

    async def back_up(self):
        number = progress_of(self.view).requested + 1
        await self.rig.proposer.propose(RequestClusterBackup(number=number))
        return await self.wait(lambda progress: progress.answered == number)

    async def deploy_image(self):
        image = StoredImage(id=f"app@{DIGEST}", blobs={DIGEST: 5}, tags=("1",), holders=("w1",))
        service = PutService(service=a_service(image="app:1"), expect=0)
        await self.rig.proposer.propose(PutImage(image=image), service)

    def repository(self):
        return self.part.repository(self.place, SECRET)

    def become(self, cluster_id):
        self.view.cluster = replace(self.view.cluster, id=cluster_id)
        for node in list(self.view.nodes()):
            self.view.put_node(replace(node, created_at=wall_clock()))


@pytest.fixture
async def cluster(tmp_path, nursery):
    cluster = Cluster(tmp_path, nursery)
    await cluster.form()
    return cluster


async def test_the_admins_password_opens_both_repositories_and_that_of_nodes_only_the_volumes(
    cluster,
):
    assert (await cluster.enable()).password == ""
    settings = cluster.view.cluster_backups

    async def opens(location, secret):
        try:
            return bool(await Repository(location, secret, cluster.root).open(create=False))
        except WrongPassword:
            return False

    locations = (settings.cluster_repository, settings.volumes_repository)
    assert [await opens(location, SECRET) for location in locations] == [True, True]
    assert [await opens(each, settings.volumes_secret) for each in locations] == [False, True]


async def test_a_check_reports_the_lost_admin_key_of_the_volumes_and_enable_adds_it_again(cluster):
    await cluster.enable()
    cluster.lead()
    await cluster.wait(lambda progress: progress.answered)
    location = cluster.view.cluster_backups.volumes_repository
    keys = map(Path, await trio.Path(location, "keys").iterdir())
    min(keys, key=lambda path: path.stat().st_mtime_ns).unlink()
    due = replace(health.states_check(cluster.view), scheduled_at=0)
    await cluster.rig.proposer.propose(PutRepositoryCheck(check=due))
    recorded = health.states_check(cluster.view)
    await cluster.wait(lambda _: health.states_check(cluster.view) != recorded)
    (problem,) = health.repository_problems(cluster.view)
    assert problem.reason.endswith(f"run swarmlet backup enable {cluster.place}")
    await cluster.enable(b"")
    assert await Repository(location, SECRET, cluster.root).open(create=False)


async def test_backups_stay_off_if_the_repository_of_volumes_has_another_password(cluster):
    create_repository(Path(cluster.place, "volumes"), "of somebody else")
    with pytest.raises(WrongBackupPassword):
        await cluster.enable()
    assert cluster.view.cluster_backups is None
    assert len(list(await trio.Path(cluster.place, "volumes/keys").iterdir())) == 1


async def test_a_refused_enable_changes_nothing_and_retries_generate_the_same_password(cluster):
    cluster.node_errors["m1"] = "no such folder"
    with pytest.raises(FailedPrecondition, match=r"cannot use .* no such folder"):
        await cluster.enable(b"")
    assert cluster.view.cluster_backups is None
    cluster.node_errors = {"w1": "restic is not installed"}
    first = await cluster.enable(b"", schedule="@hourly")
    assert any("restic is not installed" in warning for warning in first.warnings)
    again = await cluster.enable(b"", keep="3")
    assert (first.is_new, again.is_new) == (True, False)
    settings = cluster.view.cluster_backups
    assert (again.password, settings.schedule, settings.keep) == (first.password, "@hourly", "3")
    assert len(list(await trio.Path(settings.volumes_repository, "keys").iterdir())) == 2


async def test_a_backup_folder_must_be_the_same_shared_folder_on_all_nodes(cluster):
    other = str(cluster.root / "other")
    cluster.folders = {"m1": other}
    with pytest.raises(FailedPrecondition, match="cannot use"):
        await cluster.enable()
    shutil.copytree(cluster.place, other)
    with pytest.raises(FailedPrecondition, match="a copy of that folder"):
        await cluster.enable()
    assert cluster.view.cluster_backups is None
    cluster.folders = {"w1": other}
    assert "a copy of that folder" in (await cluster.enable()).warnings[-1]
    assert {path.name for path in await trio.Path(cluster.place).iterdir()} == {
        "cluster",
        "volumes",
    }


async def test_a_backup_password_is_refused_if_a_secret_of_the_cluster_contains_it(cluster):
    await cluster.rig.proposer.propose(PutSecret(secret=a_secret(data=SECRET), expect=0))
    with pytest.raises(InvalidInput, match="secret key has this password"):
        await cluster.enable()
    assert not await trio.Path(cluster.place).exists()


@pytest.mark.parametrize("password", [b'"quoted"', b"space ", b"\xe4 in Latin-1"])
async def test_a_password_that_plain_restic_would_not_get_is_refused(cluster, password):
    with pytest.raises(InvalidInput, match="quotes or spaces"):
        await cluster.enable(b"RESTIC_PASSWORD=" + password)


@pytest.mark.parametrize(
    ("ending", "doubt", "message"), [(" ", "", "ends in a space"), ("", "line 1 is odd", "line 1")]
)
async def test_a_suspicious_location_or_password_opens_an_existing_repository_but_creates_none(
    cluster, ending, doubt, message
):
    cluster.place += ending
    with pytest.raises(InvalidInput, match=message):
        await cluster.enable(doubt=doubt)
    assert not await trio.Path(cluster.place).exists()
    create_repository(Path(cluster.place, "cluster"), "of the admin")
    await cluster.enable(doubt=doubt)
    assert cluster.view.cluster_backups.place == cluster.place


async def test_a_backup_location_may_be_named_cluster_but_may_not_itself_be_a_repository(cluster):
    cluster.place += "/cluster"
    await cluster.enable()
    meant = cluster.place
    cluster.place += "/volumes"
    with pytest.raises(InvalidInput, match="is a repository") as refusal:
        await cluster.enable(b"")
    assert f"name {meant};" in refusal.value.advice
    assert not await trio.Path(cluster.place, "cluster").exists()


async def test_a_password_that_release_0_5_has_stored_keeps_its_exact_value(cluster):
    stored = b"RESTIC_PASSWORD=a$b 'c' #d\n"
    await cluster.enable(stored)
    settings = replace(cluster.view.cluster_backups, secret=stored)
    await cluster.rig.proposer.propose(SetClusterBackups(settings=settings))
    cluster.lead()
    saved = await cluster.back_up()
    sealed = await cluster.part.repository(cluster.place, stored)._read(
        saved.backup_id, "state.swarm"
    )
    assert backups.open_state(sealed, "a$b 'c' #d")
    assert (await cluster.enable(b"")).password == "a$b 'c' #d"


async def test_a_password_that_an_older_release_read_with_its_comment_still_opens_its_repository(
    cluster,
):
    earlier = b"RESTIC_PASSWORD=words # mine\n"
    await cluster.enable(earlier)
    await cluster.rig.proposer.propose(SetClusterBackups(settings=None))
    await cluster.enable(b"RESTIC_PASSWORD=words\n", earlier_secret=earlier)
    assert cluster.view.cluster_backups.password == "words # mine"
    cluster.place += "2"
    await cluster.enable(b"RESTIC_PASSWORD=words\n", earlier_secret=earlier)
    assert cluster.view.cluster_backups.password == "words"


async def test_a_new_secret_is_saved_without_a_request_and_an_image_only_once(cluster):
    (cluster.root / DIGEST).write_text("layer")
    await cluster.deploy_image()
    await cluster.enable()
    cluster.lead()
    first = await cluster.wait(lambda progress: progress.saved_at or progress.error)
    await cluster.rig.proposer.propose(PutSecret(secret=a_secret(data=SECRET), expect=0))
    second = await cluster.wait(lambda progress: progress != first)
    assert (second.error, len(cluster.fetched)) == ("", 1)
    assert "secret key has the password" in second.warning

    restored = snapshot.restore_store(await cluster.repository().read_state(second.backup_id))
    assert restored.secrets.by_name("key").data == SECRET
    manifest = await cluster.repository()._read(second.backup_id, "manifest.json")
    (image,) = json.loads(manifest)["images"]
    argv = ["restic", "--no-cache", "-r", f"{cluster.place}/cluster", "dump", image["snapshot"]]
    environment = {
        "RESTIC_PASSWORD": "of the admin",
        "PATH": str(Path(shutil.which("restic")).parent),
    }
    done = await trio.run_process([*argv, f"/{DIGEST}"], env=environment, capture_stdout=True)
    assert done.stdout == b"layer"


async def test_the_state_is_backed_up_with_an_error_if_no_node_has_one_of_its_images(cluster):
    await cluster.deploy_image()
    await cluster.enable()
    cluster.lead()
    progress = await cluster.back_up()
    assert (progress.error, bool(progress.saved_at)) == (
        "image app is not saved: no node has it",
        True,
    )


async def test_a_backup_fails_and_does_not_recreate_a_repository_that_has_vanished(cluster):
    await cluster.enable()
    shutil.rmtree(cluster.place)
    cluster.lead()
    assert "is not there" in (await cluster.back_up()).error
    assert not await trio.Path(cluster.place).exists()
    create_repository(Path(cluster.place, "cluster"), "of the admin")
    assert "another repository has replaced" in (await cluster.back_up()).error


async def test_a_restored_cluster_keeps_its_backup_location_but_a_new_cluster_is_refused_there(
    cluster,
):
    await cluster.enable()
    cluster.lead()
    await cluster.back_up()
    cluster.become("restored")
    assert (await cluster.back_up()).error == ""
    await cluster.rig.proposer.propose(SetClusterBackups(settings=None))
    cluster.become("new")
    with pytest.raises(FailedPrecondition, match="backups of another cluster"):
        await cluster.enable()
    with pytest.raises(FailedPrecondition, match="has another password"):
        await cluster.enable(b"")


async def test_a_replaced_cluster_makes_no_backups_until_it_gets_another_location(cluster):
    await cluster.enable()
    cluster.lead()
    await cluster.back_up()
    cluster.become("restored")
    await cluster.back_up()
    volumes = cluster.view.cluster_backups.volumes_repository
    await cluster.saver.permit_backup(volumes)
    before = await cluster.repository().states()

    cluster.become("c1")
    assert "has taken over its backups" in (await cluster.back_up()).error
    for repository in (volumes, "/of/a/service"):
        with pytest.raises(FailedPrecondition, match="has taken over"):
            await cluster.saver.permit_backup(repository)
    with pytest.raises(FailedPrecondition, match="has taken over"):
        await cluster.enable()
    assert await cluster.repository().states() == before

    cluster.place += "2"
    await cluster.enable()
    assert (await cluster.back_up()).error == ""
    await cluster.saver.permit_backup("/of/a/service")


async def test_managers_left_out_by_force_new_cluster_make_no_backups(cluster):
    await cluster.enable()
    cluster.lead()
    first = await cluster.back_up()
    cluster.saver._leader = cluster.saver._leader._replace(generation=1)
    assert (await cluster.back_up()).contents != first.contents
    cluster.saver._leader = cluster.saver._leader._replace(generation=0)
    assert "has taken over" in (await cluster.back_up()).error


async def test_an_unreadable_backup_location_stops_only_the_backups_to_that_location(cluster):
    await cluster.enable()
    shutil.rmtree(f"{cluster.place}/cluster")
    cluster.lead()
    await cluster.saver.permit_backup("/of/a/service")
    with pytest.raises(FailedPrecondition, match="the leader cannot read"):
        await cluster.saver.permit_backup(f"{cluster.place}/volumes")


async def test_a_restored_cluster_does_not_expire_the_state_backups_of_its_predecessor(
    cluster, monkeypatch
):
    monkeypatch.setattr(timing, "LEAST_KEPT", 1)
    monkeypatch.setattr(timing, "is_scheduled", lambda _s, progress, _now: progress.requested > 0)
    monkeypatch.setattr(timing, "next_scheduled", lambda *_: 2**62)
    await cluster.enable(keep="1")
    cluster.lead()
    predecessor = await cluster.wait(lambda progress: progress.saved_at)
    monkeypatch.setattr(timing, "time_until_backup", only_on_request)
    cluster.become("restored")
    await cluster.back_up()
    latest = await cluster.back_up()
    kept = [state.id for state in await cluster.repository().states()]
    assert kept == [predecessor.backup_id, latest.backup_id]


def only_on_request(view, _now, **_):
    progress = progress_of(view)
    return 0 if progress.requested > progress.answered else None


def largest_pack(cluster):
    return max(Path(cluster.place).glob("cluster/data/*/*"), key=lambda path: path.stat().st_size)


async def test_an_image_whose_data_the_store_has_lost_is_saved_again_with_the_next_state(cluster):
    layer = os.urandom(100_000)
    (cluster.root / DIGEST).write_bytes(layer)
    await cluster.enable()
    await cluster.deploy_image()
    cluster.lead()
    await cluster.back_up()
    largest_pack(cluster).unlink()
    assert (await cluster.back_up()).error == ""
    repository = cluster.repository().with_cache(cluster.root / "new machine")
    (ident,) = (await repository.states())[-1].images.values()
    (cluster.root / "back").mkdir()
    await repository.restore_image(ident, cluster.root / "back")
    assert (cluster.root / "back" / DIGEST).read_bytes() == layer


async def test_the_daily_check_finds_a_damaged_state_backup_and_makes_an_intact_one(cluster):
    await cluster.enable()
    cluster.lead()
    damaged = await cluster.wait(lambda progress: progress.answered)
    largest_pack(cluster).unlink()
    due = replace(health.states_check(cluster.view), scheduled_at=0)
    await cluster.rig.proposer.propose(PutRepositoryCheck(check=due))
    healed = await cluster.wait(lambda progress: progress.backup_id != damaged.backup_id)
    (problem,) = health.repository_problems(cluster.view)
    assert damaged.backup_id[:8] in problem.reason
    assert await cluster.repository().read_state(healed.backup_id)
