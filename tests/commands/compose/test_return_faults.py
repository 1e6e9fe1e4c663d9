"""Whoever dies at whichever step: a deployment goes on, and the data returns as a whole."""

import pytest
from swarmlet.model.return_points import PointState, ReturnPhase

from tests.cases import few_of
from tests.commands.compose.returned import NEW, VOLUMES, Returned

ROLL_BACK = ("compose", "rollback", "--with-data", "--yes")
USUAL = (ReturnPhase.FETCHING, ReturnPhase.INSTALLING)


@pytest.fixture
def site(make_cluster):
    """The leader is n1, commands talk to n2, and the data is on n3 and the worker n4."""
    return Returned(make_cluster(managers=3, workers=1), rows_on="n4", uploads_on="n3")


def strike_when(site, condition, fault) -> list:
    struck = []

    async def watch() -> None:
        await site.cluster.world.until(condition, every=0.002)
        struck.append(fault())

    site.cluster.world.nursery.start_soon(watch)
    return struck


def updated(site):
    site.update()
    return site.at_point(), {volume: site.writes(volume) for volume in VOLUMES}


def is_taking(site) -> bool:
    return any(point.state is PointState.TAKING for point in site.points())


@pytest.mark.parametrize("phase", few_of(ReturnPhase, always=USUAL))
def test_a_new_leader_ends_the_rollback(site, phase):
    data = updated(site)
    leader = site.cluster.machines["n1"]
    struck = strike_when(site, lambda: site.phase() is phase, leader.power_off)
    site.cluster.finish(site.cluster.start(*ROLL_BACK, on="n2"))
    leader.power_on()
    site.cluster.sleep(30)
    assert struck
    site.assert_returned(*data)


@pytest.mark.parametrize("phase", few_of(ReturnPhase, always=USUAL))
def test_the_cluster_ends_the_rollback_of_a_killed_command(site, phase):
    data = updated(site)
    command = site.cluster.start(*ROLL_BACK, on="n2")
    struck = strike_when(site, lambda: site.phase() is phase, command.kill)
    site.cluster.until(lambda: struck)
    site.assert_returned(*data)


def test_a_second_command_follows_the_first_and_cannot_break_it_off(site):
    data = updated(site)
    node = site.cluster.machines["n4"]
    struck = strike_when(site, lambda: site.phase() is ReturnPhase.INSTALLING, node.power_off)
    site.cluster.ok(*ROLL_BACK, "--detach")
    site.cluster.until(lambda: struck)
    assert "is returning to version 1" in site.cluster.run("compose", "rollback", "--to=2").err
    site.cluster.sleep(120)
    assert site.running() == []
    second = site.cluster.start(*ROLL_BACK)
    site.cluster.sleep(5)
    node.power_on()
    assert "under way already" in site.cluster.finish(second).err
    assert second.status == 0
    site.assert_returned(*data)


CRASHES = [(phase, steps, how) for phase in USUAL for steps in range(8) for how in ("kill", "cut")]


@pytest.mark.parametrize(
    ("phase", "steps", "how"),
    few_of(CRASHES, always=[(USUAL[0], 2, "kill"), (USUAL[1], 2, "cut"), (USUAL[1], 4, "kill")]),
)
def test_all_volumes_return_or_none_if_a_node_dies(site, phase, steps, how):
    data = updated(site)
    node = site.cluster.machines["n4"]
    died = []

    def die(_machine) -> None:
        died.append(node.kill() if how == "kill" else node.power_off())

    strike_when(site, lambda: site.phase() is phase, lambda: node.set_trap(steps, die))
    site.cluster.ok(*ROLL_BACK, "--detach")
    site.cluster.until(lambda: died, 300)
    site.cluster.sleep(60)
    if how == "cut":
        node.power_on()
    site.cluster.sleep(60)
    if site.history()[0]["State"] == "failed":
        assert site.phase() is ReturnPhase.FETCHING
        assert not any(map(site.asides, VOLUMES))
        site.cluster.until(lambda: site.running() == ["db", "web"])
        site.cluster.ok(*ROLL_BACK, "--to=1")
    site.assert_returned(*data)


def test_the_services_stay_stopped_if_a_node_is_given_up_halfway(site):
    updated(site)
    node = site.cluster.machines["n4"]
    struck = strike_when(site, lambda: site.phase() is ReturnPhase.INSTALLING, node.power_off)
    site.cluster.ok(*ROLL_BACK, "--detach")
    site.cluster.until(lambda: struck)
    site.cluster.until(site.cluster.world.view.down_nodes)
    site.run("node rm --force --yes n4")
    site.cluster.until(lambda: site.history()[0]["State"] == "failed")
    assert "shop_rows has not returned" in site.history()[0]["Message"]
    site.cluster.sleep(120)
    assert site.running() == []


def test_a_new_leader_takes_the_point_before_the_migration(site):
    leader = site.cluster.machines["n1"]
    struck = strike_when(site, lambda: is_taking(site), leader.power_off)
    result = site.cluster.finish(site.cluster.start("compose", "up", "--wait", env=NEW, on="n2"))
    assert (result.status, bool(struck)) == (0, True), result.err
    leader.power_on()
    site.cluster.sleep(30)
    data = site.at_point(), {volume: site.writes(volume) for volume in VOLUMES}
    site.cluster.ok(*ROLL_BACK)
    site.assert_returned(*data)


@pytest.mark.parametrize("steps", few_of(range(8), always=(0, 3)))
def test_a_crash_while_the_point_is_taken_fails_no_deployment(site, steps):
    node = site.cluster.machines["n4"]
    strike_when(site, lambda: is_taking(site), lambda: node.set_trap(steps, lambda _: node.kill()))
    before = site.writes("shop_rows")
    site.update()
    assert not node.engine.paused
    [point] = site.points()
    if "shop_rows" not in point.missing:
        assert site.at_point()["shop_rows"][: len(before)] == before
    site.run("compose down")
    site.cluster.until(lambda: not (site.points() or site.point_folders()), 300)
