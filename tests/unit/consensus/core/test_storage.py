"""A Raft member that is bootstrapped from a saved state."""

import msgpack
from swarmlet.consensus.core.storage import bootstrap_from_state

from tests.unit.consensus.cluster import running
from tests.unit.consensus.faults import KEY


async def test_member_bootstrapped_from_a_state_leads_and_continues_at_its_index(
    tmp_path, autojump_clock
):
    """Versions of objects are log indexes, so the index must never go back."""
    state = msgpack.packb([b"before"])
    bootstrap_from_state(state, 5000, member="a", directory=tmp_path / "a", key=KEY)
    async with running(tmp_path) as cluster:
        for count in (1, 2):  # and after a restart, from the files that it has by then
            member = await cluster.start("a", None)
            leader = await cluster.leader()
            assert leader is member
            applied = await leader.propose(b"after")
            assert applied.index > 5000
            assert cluster.journals["a"].items == [b"before"] + [b"after"] * count
            await cluster.stop("a")


async def test_new_members_receive_the_bootstrapped_state(tmp_path, autojump_clock):
    """No log entry contains that state, so they need the snapshot."""
    bootstrap_from_state(
        msgpack.packb([b"before"]), 7, member="a", directory=tmp_path / "a", key=KEY
    )
    async with running(tmp_path) as cluster:
        leader = await cluster.start("a", None)
        await cluster.leader()
        newcomer = await cluster.start("b", None)
        await leader.add_member("b")
        applied = await leader.propose(b"after")
        await newcomer.wait_applied(applied.index)
        assert cluster.journals["b"].items == [b"before", b"after"]
