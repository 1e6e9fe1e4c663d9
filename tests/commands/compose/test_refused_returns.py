"""A rollback with data replaces nothing if the volumes or their point are not as they should be."""

import shutil
from contextlib import contextmanager

import pytest
import trio
from swarmlet.features.stacks import feature
from swarmlet.features.volumes.node.clones import FolderCloner
from swarmlet.features.volumes.node.restores import VolumeRestores
from swarmlet.model.pressure import Supply
from swarmlet.model.return_points import PointState, ReturnPhase

from tests.commands.compose import returned
from tests.commands.compose.returned import NEW, VOLUMES, Returned
from tests.commands.compose.test_rehearse import DEPLOYER
from tests.commands.outages import recover_on_n2
from tests.sim.cluster import supplies

ROLL_BACK = "compose rollback --with-data --yes"


@pytest.fixture
def site(make_cluster):
    """The uploads are on the manager, and the rows on a worker."""
    site = Returned(make_cluster(workers=1), rows_on="n2")
    site.update()
    return site


@contextmanager
def data_kept(site):
    """Assert that no volume loses a write in a block, or soon after it."""
    before = {volume: site.writes(volume) for volume in VOLUMES}
    yield
    site.cluster.sleep(30)
    for volume, writes in before.items():
        assert site.writes(volume)[: len(writes)] == writes != []
        assert site.asides(volume) == []


def hold(monkeypatch, owner, name: str) -> tuple[trio.Event, trio.Event]:
    """Delay a function's next call. One event says that it has come, the other lets it go on."""
    is_called, may_go_on = trio.Event(), trio.Event()
    function = getattr(owner, name)

    async def delayed(*arguments):
        monkeypatch.setattr(owner, name, function)
        is_called.set()
        await may_go_on.wait()
        return await function(*arguments)

    monkeypatch.setattr(owner, name, delayed)
    return is_called, may_go_on


def roll_back_while(site, monkeypatch, change):
    """Make a change after the manager has admitted the rollback, and before it has stored it."""
    is_called, may_go_on = hold(monkeypatch, feature.service_history, "identify_author")
    command = site.cluster.start(*ROLL_BACK.split())
    site.cluster.until(is_called.is_set)
    change()
    may_go_on.set()
    return site.cluster.finish(command)


def share(site, volume: str) -> None:
    """Let a service outside the stack mount a volume, which keeps that from returning."""
    site.run(f"service create --name other_{volume} --mount src={volume},dst=/data serves:1")


def fill(site, name: str, supply: Supply) -> None:
    machine = site.cluster.machines[name]
    supplies.of(machine).sizes[supply] = 1000 << 20
    supplies.of(machine).outside[supply] = 990 << 20
    site.cluster.until(lambda: site.cluster.world.view.node(machine.node_id).description.short_of)


def test_it_refuses_if_no_volume_can_return(site):
    for volume in VOLUMES:
        share(site, volume)
    with data_kept(site), site.unchanged():
        assert "no volume of shop can return" in site.run(ROLL_BACK, 1).err


def test_it_replaces_no_volume_that_the_question_has_not_named(site):
    share(site, "shop_rows")

    def hold_after_the_question(command, request) -> None:
        if request.path.endswith("/rollback") and request.body.get("Confirmed"):
            asked.append(request)
            command.suspend()

    asked = []
    command = site.cluster.start(*ROLL_BACK.split(), on_request=hold_after_the_question)
    site.cluster.until(lambda: asked)
    site.run("service rm other_shop_rows")
    site.cluster.sleep(30)
    with data_kept(site), site.unchanged():
        command.resume()
        result = site.cluster.finish(command)
    assert "all that was written to shop_uploads from" in result.err
    assert (result.status, "have changed since you were asked" in result.err) == (1, True)


def test_it_fails_if_its_volumes_change_before_it_begins(site, monkeypatch):
    with data_kept(site):
        result = roll_back_while(site, monkeypatch, lambda: share(site, "shop_rows"))
    assert "its volumes have changed since the command; no data was replaced" in result.err
    assert (result.status, site.phase()) == (9, ReturnPhase.ASKED)


def test_it_fails_if_its_point_goes_before_it_begins(site, monkeypatch):
    def lose_the_point() -> None:
        fill(site, "n2", Supply.DISK)
        site.cluster.until(lambda: not site.points())

    with data_kept(site):
        result = roll_back_while(site, monkeypatch, lose_the_point)
    assert "its point has been removed; no data was replaced" in result.err
    assert (result.status, site.phase()) == (9, ReturnPhase.ASKED)


def test_volumes_of_one_service_do_not_return_if_one_has_lost_its_copy(make_cluster, monkeypatch):
    two_volumes = returned.FILE.replace('"rows:/data"', '"rows:/data", "wal:/wal"')
    monkeypatch.setattr(returned, "FILE", two_volumes.replace("rows: {}", "rows: {}, wal: {}"))
    site = Returned(make_cluster())
    site.update()
    [folder] = site.point_folders()
    shutil.rmtree(folder / "shop_wal")
    with data_kept(site):
        said = site.run(ROLL_BACK, 9).err
    assert "does not fit volume shop_wal; no data was replaced" in said
    assert site.running() == ["db", "web"]


def test_a_restored_cluster_does_not_go_on_with_it(make_cluster, monkeypatch):
    site = Returned(make_cluster(spare=1))
    site.update()
    is_fetching, _ = hold(monkeypatch, VolumeRestores, "_copy_point")
    site.run(f"{ROLL_BACK} --detach")
    site.cluster.until(is_fetching.is_set)
    with data_kept(site):
        recover_on_n2(site.cluster)
    version = site.history()[0]
    assert version["State"] == "failed"
    assert "the cluster was restored from a backup" in version["Message"]
    assert site.phase() is ReturnPhase.FETCHING


def test_a_volume_whose_clone_fails_is_left_out_of_the_point(make_cluster, monkeypatch):
    """A copy in a second pause would be newer than the rows on the other node."""

    def fail(_cloner, _target) -> None:
        raise OSError("no reflinks here")

    site = Returned(make_cluster(workers=1), rows_on="n2")
    with monkeypatch.context() as failing, data_kept(site):
        failing.setattr(FolderCloner, "finish", fail)
        assert "for shop_uploads: its files could not be cloned" in site.update().err
    assert set(site.at_point()) == {"shop_rows"}
    assert site.running() == ["db", "web"]


def test_a_point_goes_when_a_node_with_its_copy_is_short_of_disk(site):
    fill(site, "n1", Supply.MEMORY)
    site.cluster.sleep(60)
    assert [point.state for point in site.points()] == [PointState.READY]
    with data_kept(site):
        fill(site, "n2", Supply.DISK)
        site.cluster.until(lambda: not (site.points() or site.point_folders()))
        assert "no point from before version 2" in site.run(ROLL_BACK, 1).err


def test_a_deployer_may_ask_for_a_point(make_cluster, monkeypatch):
    monkeypatch.setattr("swarmlet.cli.common.limited_access.TlsAddress", object)
    cluster = make_cluster(workers=1)
    cluster.ok("client", "create", "ci", "--role=deployer", "--stack=shop", "--out=certs")
    site = Returned(cluster, "n2", "n2", db="return-point: true", caller=DEPLOYER)
    site.run("compose up --wait", env=NEW, caller=DEPLOYER)
    assert [point.required for point in site.points()] == [("shop_rows",)]
    assert set(site.at_point()) == set(VOLUMES)
