"""A member that begins with a state of before."""

import msgpack
from swarmlet.consensus.core.storage import bootstrap_from_state

from tests.unit.consensus.cluster import running
from tests.unit.consensus.faults import KEY


async def test_it_leads_at_once_and_goes_on_where_the_state_ended(tmp_path, autojump_clock):
    """Versions of objects are indexes: one that came back lower would be taken for an older one."""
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


async def test_others_get_that_state_when_they_join(tmp_path, autojump_clock):
    """It is in no entry of the log: they need the snapshot."""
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
