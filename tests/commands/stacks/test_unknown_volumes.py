"""A deployment does not take a volume for absent while a node cannot be asked for it."""

import pytest

from tests.commands.outages import silence, take_down
from tests.commands.stacks.shop import Shop

STACK = "services: {web: {image: 'app:1', volumes: [./data:/data]}}"


@pytest.fixture
def shop(make_cluster):
    shop = Shop(make_cluster(workers=1))
    (shop.folder / "data").mkdir()
    (shop.folder / "data/rows").touch()
    return shop


def test_a_writable_folder_is_sent_only_on_request_while_a_silent_node_may_have_its_data(shop):
    silence(shop.cluster, "n2")
    with shop.unchanged():
        refusal = shop.deploy(STACK, "--as-compose", status=8)
    assert "node n2 does not say whether it has data for ./data" in refusal.err
    shop.deploy(STACK, "--as-compose", "--detach", "--send", "./data")


def test_a_node_that_is_down_does_not_hold_up_a_new_project(shop):
    take_down(shop.cluster, "n2")
    shop.deploy(STACK, "--as-compose", "--timeout=1m")
    assert shop.running() == ["web"]
