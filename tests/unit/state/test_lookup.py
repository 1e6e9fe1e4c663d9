"""An object is found by its identifier, else by its name, else by a prefix of its identifier."""

import pytest
from msgspec.structs import replace
from swarmlet.errors import InvalidInput, NotFound
from swarmlet.state import lookup

from tests.fakes.world import a_config, a_network, a_node, a_secret, a_service
from tests.unit.state.checked import CheckedWorld, with_spec

#: Names by identifier. Two names are another object's identifier, or a prefix of one.
NAMES = {"abc2": "second", "abc1": "first", "xyz": "abc1", "uvw": "xy"}


@pytest.fixture(scope="module")
def store():
    world = CheckedWorld()
    for ident, name in NAMES.items():
        node = a_node(ident)
        world.nodes(replace(node, description=replace(node.description, hostname=name)))
        world.service(with_spec(a_service(ident), name=name))
        world.secrets(replace(a_secret(name), id=ident))
        world.configs(replace(a_config(name), id=ident))
        world.networks(replace(a_network(name), id=ident))
    for ident in ("t1", "t12", "u1"):
        world.create(ident, "abc1", slot=1)
    return world.store


@pytest.mark.parametrize("kind", ["node", "service", "secret", "config", "network"])
def test_an_identifier_comes_before_a_name_and_a_name_before_a_prefix(store, kind):
    find = getattr(lookup, f"find_{kind}")
    found = [find(store, reference).id for reference in ("abc1", "second", "xy", "x")]
    assert found == ["abc1", "abc2", "uvw", "xyz"]
    with pytest.raises(InvalidInput, match="ambiguous") as caught:
        find(store, "abc")
    assert caught.value.advice.endswith("abc1, abc2")


@pytest.mark.parametrize("reference", ["", "other"])
def test_an_empty_or_unknown_reference_finds_nothing(store, reference):
    assert lookup.find_network(store, reference) is None
    for find in (lookup.find_node, lookup.find_service, lookup.find_task):
        with pytest.raises(NotFound):
            find(store, reference)


def test_a_task_is_found_by_its_identifier_its_whole_name_or_a_prefix(store):
    found = [lookup.find_task(store, reference).id for reference in ("t1", "first.1.t12", "u")]
    assert found == ["t1", "t12", "u1"]
    with pytest.raises(NotFound):
        lookup.find_task(store, "second.1.t1")
