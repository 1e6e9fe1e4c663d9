"""What an administrator does to a PostgreSQL, and what the cluster then does and says."""

import shutil
from unittest import mock

import trio
from swarmlet.features.volumes.node.postgres.server import PostgresServer

from tests.sim.cluster.postgres.data import SEGMENT, SETTINGS
from tests.sim.cluster.postgres.server import TYPO, USERS_SETTINGS
from tests.sim.cluster.postgres.user import VOLUME
from tests.sim.cluster.story import story
from tests.sim.stories.test_databases import FAILOVER, THREE, commit, expect_failover, start


async def problems(world, kind):
    listed = await world.request("GET", "/swarmlet/problems")
    return " ".join(problem["Reason"] for problem in listed if problem["Kind"] == kind)


async def until_listed(world, kind, text, within=90.0):
    deadline = trio.current_time() + within
    while text not in (reasons := await problems(world, kind)):
        assert trio.current_time() < deadline, reasons
        await trio.sleep(1.0)


async def start_with_typo(world, home, other):
    database = await start(world, home, other)
    server = database.clients.server
    server.data.write(USERS_SETTINGS, f"{TYPO} = '1'\n")
    await until_listed(world, "volume-unprotected", TYPO, within=5.0)
    assert database.is_protected()
    return database, server


# A file that the server rejects.


@story(**THREE, breaks={"no-stand-in": 34})
async def test_commits_go_on_when_a_database_with_a_typo_loses_its_receiver(world, n2, n3):
    database, server = await start_with_typo(world, n2, n3)
    n3.kill()
    await world.until(lambda: not database.complete_copies())
    await database.expect_commits(15.0)
    await trio.sleep(FAILOVER)
    assert not database.complete_copies()
    assert not await problems(world, "commits-hang")
    server.data.write(USERS_SETTINGS, "")  # without a reload
    await world.until(database.is_protected)
    assert not await problems(world, "volume-unprotected")


@story(**THREE)
async def test_commits_that_cannot_be_released_are_an_outage_until_the_typo_is_mended(
    world, n2, n3
):
    _, server = await start_with_typo(world, n2, n3)
    n3.power_off()
    await until_listed(world, "commits-hang", TYPO)
    server.data.write(USERS_SETTINGS, "")
    await commit(world, 20)
    assert not await problems(world, "commits-hang")
    n3.power_on()


@story(**THREE)
async def test_commits_that_hang_after_the_label_was_removed_are_an_outage_too(world, n2, n3):
    database, server = await start_with_typo(world, n2, n3)
    await database.remove_label()
    await until_listed(world, "commits-hang", TYPO)
    server.data.write(USERS_SETTINGS, "")
    await world.until(lambda: database.group.database is None)


@story(**THREE)
async def test_commits_that_hang_for_a_cause_that_the_files_do_not_show_are_an_outage(
    world, n2, n3
):
    database = await start(world, n2, n3)
    with mock.patch.object(PostgresServer, "reload", mock.AsyncMock()):
        n3.kill()
        await until_listed(world, "volume-unprotected", "does not take the synchronous_standby")
        await database.expect_commits(15.0)
        database.flush_seconds = 40.0
        await until_listed(world, "commits-hang", "do not confirm a commit")
        database.flush_seconds = 0.005


# Settings with which commits do not wait.


@story(**THREE)
async def test_a_copy_is_not_complete_if_its_name_is_in_the_file_but_not_in_effect(world, n2, n3):
    database = await start(world, n2, n3)
    with mock.patch.object(PostgresServer, "reload", mock.AsyncMock()):
        del database.clients.server.settings["synchronous_standby_names"]
        await world.until(lambda: not database.complete_copies(), 5.0)


@story(**THREE, breaks={"reset-ends-sessions": 31})
async def test_a_copy_is_not_complete_while_a_session_keeps_a_setting_that_was_reset(world, n2, n3):
    database = await start(world, n2, n3)
    server = database.clients.server
    server.has_hasty_database = True
    server.hasty_sessions.append(trio.current_time())
    await until_listed(world, "volume-unprotected", "is local for database db", within=5.0)
    server.has_hasty_database = False
    await trio.sleep(5.0)
    n2.kill()  # only the daemon, which must remember those sessions
    await trio.sleep(FAILOVER)
    with world.isolated(n2):
        await trio.sleep(FAILOVER)
    await until_listed(world, "volume-unprotected", "sessions that began")
    server.hasty_sessions.clear()


@story(**THREE)
async def test_such_sessions_are_remembered_from_before_the_database_had_a_copy(world, n2):
    database = world.database
    n2.engine.create_volume(VOLUME, {})
    await database.create(1)
    await commit(world, 20)
    server = database.clients.server
    server.has_hasty_database = True
    server.hasty_sessions.append(trio.current_time())
    await trio.sleep(5.0)
    server.has_hasty_database = False
    server.machine.kill()
    database.spec["Labels"]["swarmlet.volumes.copies"] = "2"
    await database.deploy()
    await until_listed(world, "volume-unprotected", "sessions that began")
    server.hasty_sessions.clear()


@story(**THREE)
async def test_a_database_that_refuses_the_password_no_longer_counts_as_protected(world, n2, n3):
    database = await start(world, n2, n3)
    server = database.clients.server
    server.takes_password = False
    await until_listed(world, "volume-unprotected", "POSTGRES_PASSWORD")
    assert not database.complete_copies()
    server.takes_password = True


# The data folder without its server.


async def upgrade_in_place(world, home, other, *, keeps_settings):
    database = await start(world, home, other)
    series = database.group.database.series

    async def upgrade(server):
        database.before_start = None
        data = server.data
        data.recover()
        settings = data.read(SETTINGS)
        for path in list(data.folder.iterdir()):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        await trio.sleep(10.0)
        assert not list(data.folder.iterdir())
        data.end = data.redo = data.end + -data.end % SEGMENT
        data.create(data.system + 1)
        if keeps_settings:
            data.write(SETTINGS, settings)

    database.before_start = upgrade
    await database.update()
    await world.until(lambda: database.group.database.series != series)
    await world.until(database.is_protected)
    await commit(world)
    home.power_off()
    await expect_failover(world, other)
    home.power_on()


@story(**THREE)
async def test_a_copy_begins_anew_after_an_upgrade_in_place_that_loses_the_settings(world, n2, n3):
    await upgrade_in_place(world, n2, n3, keeps_settings=False)


@story(**THREE)
async def test_a_copy_begins_anew_after_an_upgrade_in_place_that_keeps_the_settings(world, n2, n3):
    await upgrade_in_place(world, n2, n3, keeps_settings=True)


@story(**THREE)
async def test_the_wait_stays_in_the_file_while_a_container_works_there_without_a_server(
    world, n2, n3
):
    database = await start(world, n2, n3)
    term = database.group.copies[0].term
    may_go_on = trio.Event()
    database.before_start = lambda _: may_go_on.wait()
    folder = database.clients.server.data
    before = folder.read(SETTINGS)
    await database.crash()  # this leaves a postmaster.pid that says "ready"
    await trio.sleep(3.0)
    await world.until(lambda: database.servers)
    await world.admin.edit_node(n2.node_id, Role="manager")  # this ends the copy's term
    await world.until(lambda: database.group.copies[0].term != term)
    await trio.sleep(5.0)
    await database.remove_label()
    await trio.sleep(5.0)
    assert f"swarmlet_{term}" in before
    assert folder.read(SETTINGS) == before
    may_go_on.set()


@story(**THREE)
async def test_the_volume_of_a_stopped_database_waits_for_no_copy(world, n2, n3):
    database = await start(world, n2, n3)
    folder = database.clients.server.data
    await database.crash()  # so that only the absence of containers lets the node write
    database.spec["Mode"]["Replicated"]["Replicas"] = 0
    await database.deploy()
    await world.until(lambda: "swarmlet_" not in folder.read(SETTINGS))


@story(**THREE)
async def test_a_missing_file_of_settings_is_reported_and_not_created(world, n2, n3):
    database = await start(world, n2, n3)
    folder = database.clients.server.data
    folder.remove(SETTINGS)
    await until_listed(world, "volume-unprotected", f"lacks the file {SETTINGS}")
    await commit(world, 30)
    assert not (folder.folder / SETTINGS).exists()
    assert not database.complete_copies()
    folder.write(SETTINGS, "")
