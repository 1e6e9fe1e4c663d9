"""Which changes are a person's: those alone fail the change that another one asks for."""

import pytest
from msgspec.structs import replace
from swarmlet.model.objects import Cluster, JoinTokens, NodeState, RootCa
from swarmlet.model.specs import Availability, ClusterSpec
from swarmlet.state import snapshot, tables
from swarmlet.state.commands import PutNode

from tests.fakes.world import World, a_node

NEXT = RootCa(cert="next", key="k")
CLUSTER = Cluster(
    id="c",
    spec=ClusterSpec(name="default"),
    root_ca=RootCa(cert="root", key="k"),
    tokens=JoinTokens(worker="w", manager="m"),
)


@pytest.mark.parametrize(
    "by_a_person",
    [
        lambda c: replace(c, spec=ClusterSpec(name="default", labels={"a": "b"})),
        lambda c: replace(c, unlock_key="SWMKEY-1-x"),
        lambda c: replace(c, tokens=JoinTokens(worker="new", manager="m")),
        lambda c: replace(c, next_ca=NEXT),
    ],
)
def test_what_people_change_of_the_cluster(by_a_person):
    assert tables.is_edit(CLUSTER, by_a_person(CLUSTER))


def test_a_rotation_of_the_ca_that_goes_on_is_no_edit():
    """Only who begins it, or calls it off, decides anything."""
    begun = replace(CLUSTER, next_ca=NEXT)
    crossed = replace(CLUSTER, next_ca=replace(NEXT, cross="x"))
    over = replace(
        CLUSTER, root_ca=replace(NEXT, cross="x"), tokens=JoinTokens(worker="w2", manager="m2")
    )
    assert not tables.is_edit(begun, crossed)
    assert not tables.is_edit(crossed, over)
    assert tables.is_edit(crossed, CLUSTER)


def a_noted_node() -> World:
    """A node that managers noted something about since it was made."""
    world = World()
    world.nodes(a_node("n0"))
    world.node_state("n0", NodeState.DOWN)
    return world


def test_what_managers_note_of_a_node_is_no_edit():
    world = a_noted_node()
    (node,) = world.store.nodes()
    assert world.store.last_edit_index("n0") == node.version - 1
    spec = replace(node.spec, availability=Availability.DRAIN)
    world.ok(PutNode(node=replace(node, spec=spec), expect=node.version))
    assert world.store.last_edit_index("n0") == world.store.index


def test_after_a_snapshot_an_objects_version_counts():
    """When it was edited is not replicated: no reader of that manager has an older version."""
    again = snapshot.restore_store(snapshot.snapshot_store(a_noted_node().store)())
    (node,) = again.nodes()
    assert again.last_edit_index("n0") == node.version
