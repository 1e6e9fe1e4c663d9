"""A deployment does not take a volume for absent while a node cannot be asked for it."""

import pytest

from tests.commands.outages import silence, take_down
from tests.commands.stacks.shop import Shop

STACK = "services: {web: {image: 'app:1', volumes: [./data:/data]}}"


@pytest.mark.parametrize("outage", [take_down, silence])
def test_a_writable_folder_is_sent_only_on_request_while_a_node_may_have_its_data(
    make_cluster, outage
):
    shop = Shop(make_cluster(workers=1))
    (shop.folder / "data").mkdir()
    (shop.folder / "data/rows").touch()
    outage(shop.cluster, "n2")
    with shop.unchanged():
        refusal = shop.deploy(STACK, "--as-compose", status=8)
    assert "node n2 does not say whether it has data for ./data" in refusal.err
    shop.deploy(STACK, "--as-compose", "--detach", "--send", "./data")
