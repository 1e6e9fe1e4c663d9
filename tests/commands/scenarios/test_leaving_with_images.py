"""What becomes of the stored images of a node that leaves while it reaches no manager."""

from unittest import mock

import pytest
from swarmlet.features.images.messages import ManagersUnreachable
from swarmlet.features.images.node import NodeImages


@pytest.mark.parametrize(("line", "stays"), [("leave", True), ("leave --force", False)])
def test_a_node_that_leaves_without_reaching_a_manager_deletes_its_images_only_with_force(
    make_cluster, line, stays
):
    cluster = make_cluster(workers=1)
    layer = cluster.machines["n2"].disk.root / "images/blobs/layer"
    layer.parent.mkdir(parents=True)
    layer.touch()
    cluster.machines["n1"].power_off()
    store = mock.AsyncMock()  # the real one needs a port and threads
    store.hand_over.side_effect = ManagersUnreachable("no manager answers")
    with mock.patch.object(NodeImages, "service", return_value=store):
        cluster.ok(*line.split(), on="n2")
    assert layer.exists() is stays
