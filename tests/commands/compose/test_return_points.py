"""A deployment that can change data leaves a point, and a rollback can return the data to it."""

import re
import shutil

import pytest
import trio
from msgspec.structs import replace
from swarmlet.features.volumes.node import files, point_copies
from swarmlet.features.volumes.node.quiesce import VolumeQuiescer
from swarmlet.model.capabilities import RETURN_POINTS
from swarmlet.model.objects import Node
from swarmlet.model.return_points import KEPT_FOR
from swarmlet.runtime.clock import SECOND
from swarmlet.state.stacks import deployments

from tests.commands.compose.returned import NEW, VOLUMES, Returned
from tests.commands.compose.test_rehearse import DEPLOYER
from tests.commands.outages import take_down
from tests.commands.stacks.shop import error_of
from tests.sim.cluster.edges import returning

ROLL_BACK = "compose rollback --with-data --yes"


@pytest.fixture
def site(make_cluster):
    """n1 can clone files, and n2 must copy them."""
    return Returned(make_cluster(workers=1), rows_on="n2")


def present(site):
    return {volume: site.writes(volume) for volume in VOLUMES}


def test_program_and_data_return_together(site):
    before = present(site)
    said = site.update().err
    assert "point to return to, until " in said
    assert ": shop_rows, shop_uploads\n" in said
    assert "point from before version 2, until " in site.run("compose history").err
    at_point, replaced = site.at_point(), present(site)
    assert all(set(at_point[volume]) >= set(before[volume]) for volume in VOLUMES)
    site.take_events()
    said = site.run(ROLL_BACK).err
    assert "takes away all that was written to shop_rows, shop_uploads from " in said
    assert "set aside as volume shop_rows-aside-" in said
    assert "migrate" not in site.take_starts()
    site.assert_returned(at_point, replaced)


def test_the_point_has_all_writes_of_a_service_that_stops_for_the_migration(site):
    command = site.cluster.start("compose", "up", "--wait", env=NEW)
    site.cluster.until(site.points)
    assert site.running() == ["db"]
    last = site.writes("shop_uploads")
    site.cluster.finish(command)
    assert site.at_point()["shop_uploads"] == last


def test_volumes_that_are_written_on_two_nodes_are_of_one_moment(make_cluster, monkeypatch):
    site = Returned(make_cluster(workers=1), rows_on="n2", db="return-point: true")
    choose = point_copies.PointCopies._choose

    async def slow_with_rows(self, request, missing):
        if "shop_rows" in request.names:
            await trio.sleep(20)
        return await choose(self, request, missing)

    monkeypatch.setattr(point_copies.PointCopies, "_choose", slow_with_rows)
    site.update(MIGRATION="completes:1")  # no service stops for it
    kept = {number for numbers in site.at_point().values() for number in numbers}
    written = sorted(number for numbers in present(site).values() for number in numbers)
    assert set(site.at_point()) == set(VOLUMES)
    assert sorted(kept) == written[: len(kept)]


def test_it_asks_first_and_a_dry_run_changes_nothing(site):
    assert "a point to return to is taken first" in site.run("compose up --dry-run", env=NEW).err
    site.update()
    with site.unchanged():
        assert "add --yes" in site.cluster.run("compose", "rollback", "--with-data").err
        assert "takes away" in site.run("compose rollback --with-data --dry-run").err
    assert site.asides("shop_rows") == []


def test_a_failed_migration_names_the_command_and_nothing_returns_by_itself(site):
    site.write(site.file.read_text() + "x-swarmlet: {atomic: true}\n")
    error = error_of(site.update(9, MIGRATION="crashes:1"))
    assert site.asides("shop_rows") == []
    command = error.partition("to return the data too: swarmlet ")[2].splitlines()[0]
    at_point, replaced = site.at_point(), present(site)
    site.run(f"{command} --yes")
    site.assert_returned(at_point, replaced)


@pytest.mark.parametrize("version", [1, 2])
def test_no_rollback_succeeds_while_an_unchanged_service_crashes_on_the_returned_data(
    site, version
):
    site.update(WEB="writes:1")
    engine = site.engines["shop_uploads"]
    engine.programs["writes:1"] = "crashes"
    site.run(ROLL_BACK, 9)
    assert "did not return" in site.run(f"compose rollback --to {version}", 9).err
    del engine.programs["writes:1"]
    for container in engine.containers.values():  # a Compose service keeps it through crashes
        container["Program"] = None
    site.run(f"compose rollback --to {version}")
    assert site.running() == ["db", "web"]


def test_after_failed_corrections_the_data_returns_to_before_the_first_try(site):
    site.cluster.add_images("crashes:2", "crashes:3", "crashes:4")
    site.update(9, MIGRATION="crashes:1")
    at_point = site.at_point()
    for attempt in (2, 3, 4):
        site.update(9, MIGRATION=f"crashes:{attempt}")
    assert len(site.points()) == 4
    replaced = present(site)
    site.run(ROLL_BACK)
    for volume in VOLUMES:
        assert set(site.writes(volume)) & set(replaced[volume]) == set(at_point[volume])


@pytest.mark.parametrize("way_out", ["compose rollback", "compose up --wait"])
def test_the_point_before_failed_corrections_outlasts_a_return_of_the_program(site, way_out):
    site.cluster.add_images("crashes:2", "crashes:3")
    site.update(9, MIGRATION="crashes:1")
    at_point = site.at_point()
    for attempt in (2, 3):
        site.update(9, MIGRATION=f"crashes:{attempt}")
    site.run(way_out)
    site.cluster.sleep(70)
    replaced = present(site)
    site.run(f"{ROLL_BACK} --to=1")
    for volume in VOLUMES:
        assert set(site.writes(volume)) & set(replaced[volume]) == set(at_point[volume])


def test_a_rollback_finds_its_point_after_a_second_series_of_failures(site):
    site.cluster.add_images("crashes:2", "crashes:3", "crashes:4")
    site.update(9, MIGRATION="crashes:1")
    site.run("compose rollback")
    site.cluster.sleep(70)
    for attempt in (2, 3, 4):
        site.update(9, MIGRATION=f"crashes:{attempt}")
    site.run("compose rollback")
    site.cluster.sleep(70)
    assert len(site.points()) == 4
    assert "is back at version 3; with the data" in site.run(ROLL_BACK).err


def test_a_return_that_has_replaced_nothing_does_not_hide_the_next_point(site):
    site.cluster.add_images("completes:3")
    site.update()
    site.cluster.sleep(70)
    shutil.rmtree(site.point_folders()[0])
    assert "no data was replaced" in site.run(ROLL_BACK, 9).err
    site.update(MIGRATION="completes:3")
    assert "is back at version 2; with the data" in site.run(ROLL_BACK).err


def test_a_point_keeps_its_time_however_many_deployments_succeed_after_it(site):
    site.cluster.add_images("completes:3", "completes:4")
    site.update()
    at_point = site.at_point()
    for number in (3, 4):
        site.update(MIGRATION=f"completes:{number}")
        site.cluster.sleep(70)
    replaced = present(site)
    site.run(f"{ROLL_BACK} --to=1")
    for volume in VOLUMES:
        assert set(site.writes(volume)) & set(replaced[volume]) == set(at_point[volume])


def test_a_point_keeps_its_version_in_the_history_for_its_time(site, monkeypatch):
    monkeypatch.setattr(deployments, "KEPT", 2)
    site.update()
    at_point = site.at_point()
    for number in range(4):
        site.run(f"service update --env-add N={number} shop_web")
    replaced = present(site)
    site.run(f"{ROLL_BACK} --to=1")
    for volume in VOLUMES:
        assert set(site.writes(volume)) & set(replaced[volume]) == set(at_point[volume])
    site.cluster.until(lambda: not site.points())
    site.run("service update --env-add N=last shop_web")
    assert len(site.history()) == 3


def test_a_later_point_does_not_stand_in_for_one_that_is_gone(site, monkeypatch):
    site.cluster.add_images("completes:3")
    monkeypatch.setattr("swarmlet.model.return_points.KEPT_FOR", 120 * SECOND)
    site.update()
    site.cluster.sleep(70)
    site.update(MIGRATION="completes:3")
    site.cluster.until(lambda: len(site.points()) == 1, 120)
    with site.unchanged():
        refused = site.cluster.run(*ROLL_BACK.split(), "--to=1")
    assert "no point from before version 2" in refused.err


def test_a_repeated_command_takes_nothing_more_away(site):
    site.update()
    site.run(ROLL_BACK)
    with site.unchanged():
        assert "has been used" in site.run(ROLL_BACK, 1).err
    assert len(site.asides("shop_rows")) == 1


def test_the_data_can_follow_a_rollback_of_the_program_alone(site):
    site.update()
    site.cluster.sleep(70)
    site.run("compose rollback")
    at_point, replaced = site.at_point(), present(site)
    site.run(ROLL_BACK)
    site.assert_returned(at_point, replaced)


def test_it_needs_the_right_to_restore_a_volume(make_cluster, monkeypatch):
    monkeypatch.setattr("swarmlet.cli.common.limited_access.TlsAddress", object)
    cluster = make_cluster(workers=1)
    cluster.ok("client", "create", "ci", "--role=deployer", "--stack=shop", "--out=certs")
    site = Returned(cluster, rows_on="n2", uploads_on="n2", caller=DEPLOYER)
    limited = replace(DEPLOYER, deploy_only=True)
    assert "point to return to, until" in site.run("compose up --wait", env=NEW, caller=limited).err
    at_point, replaced = site.at_point(), present(site)
    with site.unchanged():
        site.run(ROLL_BACK, 7, caller=limited)
    site.run(ROLL_BACK, caller=DEPLOYER)
    site.assert_returned(at_point, replaced)


def test_a_volume_that_another_stack_has_come_to_use_keeps_its_data(site):
    site.update()
    site.run("service create -d --name other --mount src=shop_rows,dst=/data serves:1")
    site.cluster.sleep(10)
    assert "shop_rows keeps its present data: a service outside" in site.run(ROLL_BACK).err
    assert site.asides("shop_rows") == []


def test_it_refuses_while_a_node_runs_an_older_release(site, monkeypatch):
    site.update()
    monkeypatch.setattr(Node, "lacks", lambda _node, thing: thing is RETURN_POINTS)
    with site.unchanged():
        assert "older release" in site.run(ROLL_BACK, 1).err
    assert "its node runs an older release" in site.update(WEB="writes:1").err


def test_the_advice_brings_the_replaced_data_back_as_of_one_moment(site):
    site.update()
    said = site.run(ROLL_BACK).err
    replaced = {volume: site.asides(volume)[0] for volume in VOLUMES}
    advice = said.partition("to get the replaced data back: ")[2].splitlines()[0]
    stop, restore, _ = (step.partition("swarmlet ")[2] for step in advice.split("; "))
    site.run(stop)
    for aside, volume in re.findall(r"set aside as volume ((\w+)-aside-\S+)", said):
        site.run(restore.replace("VOLUME", f"--yes {volume}").replace("ASIDE", aside))
    assert present(site) == replaced


def test_a_deployment_that_cannot_change_data_takes_no_point(site):
    site.write(site.file.read_text().replace("restart: always", "restart: always\n    tty: true"))
    assert "point" not in site.run("compose up --wait").err
    assert site.points() == []
    assert "has left a point" in site.cluster.run(*ROLL_BACK.split()).err


def test_a_new_image_for_a_service_with_a_volume_leaves_a_point_without_a_job(site):
    site.run("compose up --wait --no-deps web", env={"WEB": "writes:2"})
    site.cluster.sleep(10)
    at_point, replaced = site.at_point(), present(site)
    site.run(ROLL_BACK)
    site.assert_returned(at_point, replaced)


def test_a_volume_that_is_slow_to_copy_is_named_and_keeps_its_data(site, monkeypatch):
    monkeypatch.setattr(point_copies, "SMALL", 1)
    assert "no point to return to for shop_rows: its copy would take too" in site.update().err
    rows = site.writes("shop_rows")
    assert "shop_rows keeps its present data" in site.run(ROLL_BACK).err
    assert site.writes("shop_rows")[: len(rows)] == rows
    assert site.asides("shop_uploads")


def test_a_small_volume_names_the_large_one_with_which_it_is_copied(make_cluster, monkeypatch):
    site = Returned(make_cluster())
    text = site.file.read_text().replace('"uploads:/uploads"', '"uploads:/uploads", "keys:/keys"')
    site.write(text.replace("rows: {},", "rows: {}, keys: {},"))
    site.run("compose up --wait")
    monkeypatch.setattr(point_copies, "FEW_FILES", 5)
    for number in range(6):
        (site.engine.folder("shop_uploads") / f"picture{number}").touch()
    [line] = (line for line in site.update().err.splitlines() if "for shop_keys: " in line)
    assert "together with shop_uploads" in line


def test_a_file_can_ask_for_a_slow_copy(make_cluster, monkeypatch):
    site = Returned(make_cluster(workers=1), rows_on="n2", db="return-point: true")
    monkeypatch.setattr(point_copies, "SMALL", 1)
    site.update()
    assert set(site.at_point()) == set(VOLUMES)


@pytest.mark.parametrize("setting", ["return-point: false", "backup: {pause: false}"])
def test_a_file_can_forbid_the_pause(make_cluster, setting):
    site = Returned(make_cluster(), db=setting)
    assert "no point to return to for shop_rows" in site.update().err
    assert set(site.at_point()) == {"shop_uploads"}


def test_a_lack_of_room_fails_only_a_deployment_that_has_asked_for_the_point(site, monkeypatch):
    asking = site.file.read_text().replace("x-swarmlet: {}", "x-swarmlet: {return-point: true}")
    with monkeypatch.context() as full:
        full.setattr(files, "free_space", returning(files.RESERVE))
        assert "too little disk space" in site.update().err
        assert site.point_folders() == []
        site.write(asking)
        refused = site.cluster.run("compose", "up", "--wait")
    assert "shop_rows has no point to return to" in error_of(refused)
    assert site.images()["migrate"] == "completes:2"
    site.cluster.until(lambda: site.running() == ["db", "web"])


@pytest.mark.parametrize(("setting", "status"), [("", 0), ("return-point: true", 1)])
def test_no_point_is_taken_that_would_leave_its_node_short_of_disk_space(
    make_cluster, monkeypatch, setting, status
):
    """A node that is short drops all its points, the earlier ones too."""
    site = Returned(make_cluster(), db=setting)
    (site.engines["shop_rows"].folder("shop_rows") / "table").write_bytes(bytes(2 << 20))
    disk = shutil.disk_usage("/")._replace(total=40 << 30, free=(1 << 30) + (1 << 20))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    monkeypatch.setattr(files, "free_space", returning(disk.free))
    monkeypatch.setattr(VolumeQuiescer, "can_clone", returning(False))
    assert "too little disk space" in site.update(status).err
    assert site.point_folders() == []


def test_if_one_volume_cannot_be_fetched_none_is_replaced(site):
    site.update()
    [lost] = (f / "shop_rows" for f in site.point_folders() if (f / "shop_rows").exists())
    shutil.rmtree(lost)
    running = {container["Id"] for container in site.containers()}
    assert "no data was replaced" in site.run(ROLL_BACK, 9).err
    site.cluster.sleep(60)
    assert {container["Id"] for container in site.containers()} == running
    assert site.asides("shop_uploads") == []
    assert not any(g.requested or g.operations for g in site.cluster.world.view.volumes.ordered())


def test_it_refuses_while_the_node_of_a_volume_is_down(site):
    site.update()
    take_down(site.cluster, "n2")
    assert "which is down" in site.cluster.run(*ROLL_BACK.split()).err
    assert site.phase() is None


def test_a_point_goes_when_its_time_is_up(site, monkeypatch):
    site.update()
    monkeypatch.setattr("swarmlet.model.return_points.KEPT_FOR", min(KEPT_FOR, 60 * SECOND))
    site.cluster.until(lambda: not (site.points() or site.point_folders()), 200)


@pytest.mark.parametrize("removal", ["compose down", "stack rm --yes shop"])
def test_a_point_goes_with_its_stack(site, removal):
    site.update()
    assert "to return to" not in site.run("compose down web").err
    assert "also removes 1 point to return to" in site.run(removal).err
    site.cluster.until(lambda: not (site.points() or site.point_folders()))


@pytest.mark.parametrize("seconds_between", [0, 70])
def test_a_failed_migration_leaves_the_version_before_it_as_the_one_to_return_to(
    make_cluster, seconds_between
):
    shop = Returned(make_cluster())
    shop.update()
    shop.cluster.sleep(seconds_between)
    shop.update(9, MIGRATION="crashes:1")
    shop.cluster.sleep(20)
    assert [entry["State"] for entry in shop.history()] == ["failed", "succeeded", "succeeded"]
    assert "back at version 2" in shop.run(ROLL_BACK).err
    assert shop.images()["web"] == NEW["WEB"]


def test_no_message_names_the_volume_that_stands_for_a_folder_of_the_node(make_cluster):
    """It would sound as if the folder were copied, and had come back."""
    site = Returned(make_cluster())
    site.write(site.file.read_text().replace('"rows:/data"', '"rows:/data", "/srv/files:/files"'))
    site.run("compose up --wait")
    site.update()
    assert site.cluster.world.view.volumes.get("shop_rows").anchor
    assert ".anchor" not in site.run(ROLL_BACK).err
    assert ".anchor" not in site.run("compose up --rehearse").err
