"""Access to a node's image store, and its start on demand."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.errors import Unavailable
from swarmlet.features.images import messages
from swarmlet.features.images.node import NodeImages

from tests.fakes.nodes import NodeNetwork, feature_context


async def test_a_request_from_a_non_member_is_refused_without_starting_the_image_store(
    tmp_path, nursery
):
    network = NodeNetwork(nursery, "w1")
    agent = SimpleNamespace(puller=ImagePuller(None))
    images = NodeImages(feature_context(nodes=network.add("w1"), directory=tmp_path, agent=agent))
    nursery.start_soon(images.run)
    with pytest.raises(Unavailable, match="refused"):
        await network.add("m9").call("w1", messages.CATALOG, messages.CheckPush())
    assert images.running is None
    assert not (tmp_path / "images").exists()


def test_the_daemon_does_not_import_the_store_until_it_is_used():
    script = "import sys, swarmlet.daemon; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    loaded = {name.rpartition(".")[2] for name in modules if ".features.images." in name}
    assert loaded == {"cleaning", "feature", "lookups", "messages", "node", "pruning"}
