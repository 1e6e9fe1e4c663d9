"""An agent stores the position of its last leader, and obeys no manager that ignores it."""

import random
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from swarmlet.agent.last_leader import LastLeader
from swarmlet.agent.session import AgentSession, NodeRemoved
from swarmlet.errors import OlderLeader
from swarmlet.model.defaults import HEARTBEAT
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.specs import Role
from swarmlet.rpc.channel import Channel
from swarmlet.rpc.core.messages import AgentMessage, Hello, PositionUpdate, SessionRefused, Welcome
from swarmlet.runtime import fallback

from tests.small_disk import unwritable
from tests.unit.agent.test_session import MANAGER, FakeNode

POSITION = LeaderPosition(epoch="e1", index=9, voters=("m",), signature=b"\xffsigned")
LATER = LeaderPosition(epoch="e2", index=12)

pytestmark = pytest.mark.usefixtures("inline_threads")


def welcome(position: LeaderPosition | None) -> Welcome:
    return Welcome(heartbeat=HEARTBEAT, managers=(MANAGER,), role=Role.WORKER, position=position)


@asynccontextmanager
async def agent(file: Path) -> AsyncIterator[tuple[AgentSession, Channel[AgentMessage], Hello]]:
    """Start an agent on a file; yields its session, the manager's end of it, and its hello."""
    node, last_leader = FakeNode(), LastLeader(file)
    session = AgentSession(node, managers=[MANAGER], last_leader=last_leader, rng=random.Random(1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(last_leader.run)
        nursery.start_soon(session.run)
        manager = await node.calls.receive()
        hello = await manager.receive()
        assert isinstance(hello, Hello)
        yield session, manager, hello
        nursery.cancel_scope.cancel()


async def answer(manager: Channel[AgentMessage], message: object) -> None:
    await manager.send(message)
    await trio.testing.wait_all_tasks_blocked()


@pytest.fixture
async def file(tmp_path):
    """The file of an agent that has obeyed POSITION, and was stopped."""
    path = tmp_path / "leader.json"
    async with agent(path) as (_, manager, _):
        await answer(manager, welcome(POSITION))
    return path


async def test_a_restarted_agent_sends_the_last_leader_epoch_and_index_in_its_hello(
    file, autojump_clock
):
    async with agent(file) as (session, manager, hello):
        assert hello.position == POSITION
        await answer(manager, welcome(LATER))
        assert session.manager == MANAGER.addr


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(welcome(None), id="welcome"),
        pytest.param(SessionRefused(code=NodeRemoved.code, message="removed"), id="removal"),
        pytest.param(SessionRefused(code=OlderLeader.code, message="", compared=True), id="older"),
    ],
)
async def test_an_agent_rejects_a_manager_that_may_have_an_outdated_state(
    file, message, autojump_clock
):
    async with agent(file) as (session, manager, _):
        await answer(manager, message)
        assert not session.manager
        assert session.older_leader == MANAGER.addr
    assert LastLeader(file).position == POSITION


async def test_a_node_accepts_its_removal_from_a_manager_whose_state_is_current(
    file, autojump_clock
):
    with pytest.RaisesGroup(NodeRemoved, flatten_subgroups=True):
        async with agent(file) as (_, manager, _):
            await answer(
                manager, SessionRefused(code=NodeRemoved.code, message="removed", compared=True)
            )


async def test_a_manager_of_an_older_version_is_accepted_until_a_leader_has_sent_an_epoch(
    tmp_path, autojump_clock
):
    async with agent(tmp_path / "leader.json") as (_, manager, _):
        await answer(manager, welcome(LeaderPosition(index=9)))
    async with agent(tmp_path / "leader.json") as (session, manager, _):
        await answer(manager, welcome(None))
        assert session.manager == MANAGER.addr


async def test_the_leaders_state_index_is_saved_at_once_only_if_it_comes_with_assignments(
    file, autojump_clock
):
    async with agent(file) as (_, manager, _):
        await answer(manager, welcome(LATER))
        await answer(manager, PositionUpdate(position=LeaderPosition(epoch="e2", index=13)))
        assert LastLeader(file).position == LATER
        ordered = LeaderPosition(epoch="e2", index=14)
        await answer(manager, PositionUpdate(position=ordered, orders=True))
        assert LastLeader(file).position == ordered


async def test_the_leaders_state_index_is_saved_once_a_full_disk_has_room_again(
    file, monkeypatch, nursery, autojump_clock
):
    last_leader = LastLeader(file)
    nursery.start_soon(last_leader.run)
    with unwritable(monkeypatch, file.parent):
        last_leader.record(LATER)
        await trio.sleep(60)
    assert LastLeader(file).position == LATER
    shutil.rmtree(fallback.MEMORY)  # a boot
    assert LastLeader(file).position == POSITION
    await trio.sleep(60)
    assert LastLeader(file).position == LATER


def test_a_damaged_file_does_not_stop_the_agent(tmp_path):
    (tmp_path / "leader.json").write_bytes(b"{")
    assert LastLeader(tmp_path / "leader.json").position is None
