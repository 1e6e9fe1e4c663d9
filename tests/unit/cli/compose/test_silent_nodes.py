"""A node that does not list its volumes is not taken for one without a folder's data."""

import pytest


@pytest.fixture
def library(shop):
    """The writable folder of the project, with a file."""
    (shop.folder / "library").mkdir()
    (shop.folder / "library/book").write_text("local")


def silence_a_node(shop):
    shop.api.on("GET /swarmlet/volumes", {"Volumes": [], "SilentNodes": ["w1"]})


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize("option", ["--send", "--no-send"])
def test_files_are_not_sent_unasked_into_a_volume_that_may_exist(shop, compose, option):
    silence_a_node(shop)
    assert "w1 does not say whether it has data for ./library" in compose("up -d", 8).err
    assert shop.events == []
    compose("config")
    compose(f"up -d {option} ./library")
    assert "create db" in shop.events


@pytest.mark.usefixtures("library")
def test_a_stack_that_remembers_its_folders_is_deployed_beside_a_silent_node(shop, compose):
    compose("up -d")
    silence_a_node(shop)
    assert "w1" not in compose("up -d").err


def test_a_folder_without_files_is_deployed_beside_a_silent_node(shop, compose):
    silence_a_node(shop)
    compose("up -d")
    assert "create db" in shop.events
