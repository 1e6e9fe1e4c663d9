"""Who reaches a node's image store, and when it starts."""

from random import Random
from unittest.mock import Mock

import pytest
from swarmlet.errors import NotAllowed
from swarmlet.model.specs import Role
from swarmlet.node.images import PURPOSE, NodeImages
from swarmlet.rpc.listener import RemoteNode
from swarmlet.state.store import Store
from trio.testing import wait_all_tasks_blocked


@pytest.mark.parametrize(
    "manager", [None, Mock(replica=Mock(view=Store()))], ids=["worker", "leader"]
)
async def test_a_removed_node_is_refused_and_an_unused_store_stays_off(tmp_path, nursery, manager):
    port = Mock(manager=manager, bulk_handlers={})
    images = NodeImages(
        tmp_path / "images",
        Mock(),
        port,
        engine=Mock(),
        is_peer={"w1"}.__contains__,
        leader_addr=str,
        rng=Random(1),
    )
    await nursery.start(images.run)
    with pytest.raises(NotAllowed, match="not a member"):
        await port.bulk_handlers[PURPOSE](Mock(), RemoteNode("gone", Role.MANAGER, "c", "host"))
    await wait_all_tasks_blocked()
    assert images.running is None
    assert not (tmp_path / "images").exists()
