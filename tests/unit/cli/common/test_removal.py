"""What the ``rm`` commands say about an argument that is the start of an ID."""

import pytest

from tests.fakes import swarm

NAMED = {"ID": "b7k2", "Spec": {"Name": "shop"}}
OBJECTS = {
    "service": NAMED,
    "secret": NAMED,
    "config": NAMED,
    "network": {"Id": "b7k2", "Name": "shop"},
    "node": swarm.node("shop") | {"ID": "b7k2"},
}


@pytest.mark.parametrize("noun", OBJECTS)
def test_rm_names_the_object_unless_it_was_given_by_name_or_whole_id(cli, api, noun):
    for reference in ("b", "shop", "b7k2"):
        api.on(f"GET /{noun}s/{reference}", OBJECTS[noun])
        api.on(f"DELETE /{noun}s/{reference}", None)
    done = cli(noun, "rm", "b", "shop", "b7k2")
    assert done == (0, "b\nshop\nb7k2\n", f"b was the {noun} shop (b7k2)\n")
