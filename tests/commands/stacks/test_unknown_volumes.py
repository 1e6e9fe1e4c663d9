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


@pytest.mark.parametrize("option", ["--send", "--no-send"])
def test_a_writable_folder_needs_send_or_no_send_while_a_silent_node_may_have_its_data(
    shop, option
):
    silence(shop.cluster, "n2")
    with shop.unchanged():
        refusal = shop.deploy(STACK, "--as-compose", status=8)
    assert "node n2 does not say whether it has data for ./data" in refusal.err
    shop.run("compose -p shop config")
    shop.deploy(STACK, "--as-compose", "--detach", option, "./data")
    assert bool(shop.container("web").get("Secrets")) == (option == "--send")


def test_a_stack_whose_folders_are_already_recorded_deploys_while_a_node_does_not_answer(shop):
    without_a_volume_yet = STACK.replace("volumes:", "scale: 0, volumes:")
    shop.deploy(without_a_volume_yet, "--as-compose")
    silence(shop.cluster, "n2")
    assert "n2" not in shop.deploy(STACK, "--detach").err


def test_an_empty_mounted_folder_deploys_while_a_node_does_not_answer(shop):
    (shop.folder / "data/rows").unlink()
    silence(shop.cluster, "n2")
    shop.deploy(STACK, "--as-compose", "--detach")
    assert shop.services() == ["web"]


def test_a_node_that_is_down_does_not_hold_up_a_new_project(shop):
    take_down(shop.cluster, "n2")
    shop.deploy(STACK, "--as-compose", "--timeout=1m")
    assert shop.running() == ["web"]
