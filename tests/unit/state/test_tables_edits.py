"""Which changes count as edits by users: only those conflict with another user's update."""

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
    "edit",
    [
        lambda c: replace(c, spec=ClusterSpec(name="default", labels={"a": "b"})),
        lambda c: replace(c, unlock_key="SWMKEY-1-x"),
        lambda c: replace(c, tokens=JoinTokens(worker="new", manager="m")),
        lambda c: replace(c, next_ca=NEXT),
    ],
)
def test_changing_spec_unlock_key_tokens_or_ca_of_the_cluster_is_an_edit(edit):
    assert tables.is_edit(CLUSTER, edit(CLUSTER))


def test_progress_of_a_ca_rotation_is_no_edit():
    """Only starting or cancelling a rotation is a user's decision."""
    begun = replace(CLUSTER, next_ca=NEXT)
    crossed = replace(CLUSTER, next_ca=replace(NEXT, cross="x"))
    over = replace(
        CLUSTER, root_ca=replace(NEXT, cross="x"), tokens=JoinTokens(worker="w2", manager="m2")
    )
    assert not tables.is_edit(begun, crossed)
    assert not tables.is_edit(crossed, over)
    assert tables.is_edit(crossed, CLUSTER)


def world_with_down_node() -> World:
    """A world with a node whose status the managers have changed since its creation."""
    world = World()
    world.nodes(a_node("n0"))
    world.node_state("n0", NodeState.DOWN)
    return world


def test_status_change_of_a_node_is_no_edit():
    world = world_with_down_node()
    (node,) = world.store.nodes()
    assert world.store.last_edit_index("n0") == node.version - 1
    spec = replace(node.spec, availability=Availability.DRAIN)
    world.ok(PutNode(node=replace(node, spec=spec), expect=node.version))
    assert world.store.last_edit_index("n0") == world.store.index


def test_last_edit_index_after_a_snapshot_is_the_objects_version():
    """The edit index is not replicated; no client of that manager has read an older version."""
    again = snapshot.restore_store(snapshot.snapshot_store(world_with_down_node().store)())
    (node,) = again.nodes()
    assert again.last_edit_index("n0") == node.version
