"""How often an open view repeats its request."""

from unittest import mock

import msgspec
import pytest
import trio
from swarmlet.features.web.tab import BrowserTab
from swarmlet.model.api.volumes import VolumeListing
from swarmlet.runtime.wakeup import Wakeup


@pytest.mark.parametrize(("changes_a_second", "requests"), [(0, 2), (1, 12)])
async def test_the_volumes_view_asks_all_nodes_often_only_while_the_cluster_changes(
    autojump_clock, nursery, changes_a_second, requests
):
    addresses = ["/volumes"]

    async def receive():
        return addresses.pop() if addresses else await trio.sleep_forever()

    socket = mock.AsyncMock(receive=receive)
    api, feed = mock.AsyncMock(), mock.Mock(revision=0, wait_loaded=mock.AsyncMock())
    api.read.return_value = msgspec.json.encode(VolumeListing())
    nursery.start_soon(BrowserTab(socket, api, feed, mock.AsyncMock(), "m1").run, Wakeup())
    for _ in range(59):
        await trio.sleep(1)
        feed.revision += changes_a_second
    assert api.read.call_count == requests
