"""Under random events, no generic resource has two holders, and none leaks."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st
from swarmlet.control.decision import Decision
from swarmlet.model.generic_resources import count_by_kind, named_resources
from swarmlet.model.objects import TaskState
from swarmlet.state.store import StoreView

from tests.fakes.world import World, a_node, a_service, counted, named

#: The number of unnamed resources on each node.
SSDS = 3


def check(store: StoreView) -> None:
    """Assert that each resource has one holder, and each task holds what it reserved."""
    for node in store.nodes():
        living = [t for t in store.tasks_on_node(node.id) if not t.status.state.ended]
        held = [t.generic_resources for t in living]
        holders = Counter(resource for resources in held for resource in named_resources(resources))
        assert max(holders.values(), default=1) == 1
        assert sum(count_by_kind(resources).get("ssd", 0) for resources in held) <= SSDS
    for task in store.tasks():
        if task.status.state >= TaskState.ASSIGNED and task.node_id:
            wanted = count_by_kind(task.spec.reservations.generic_resources)
            assert count_by_kind(task.generic_resources) == wanted


def act(world: World, late: list[Decision], what: str, number: int) -> None:
    """Apply one action of a user, leader or agent; ``late`` holds unproposed decisions."""
    if what == "scale":
        gpu = named("gpu", "b") if number == 4 else counted("gpu", 1)
        needs = (*gpu, *counted("ssd", 1 + number % 2))
        world.service(a_service(f"s{number % 2}", replicas=number, generic=needs))
    elif what == "decide":
        world.do(*world.orchestrate().commands)
        late.append(world.schedule())
    elif what == "propose" and late:
        world.do(*late.pop(number % len(late)).commands)
    elif what == "end":
        for task in list(world.store.tasks())[number : number + 1]:
            if task.node_id and not task.status.state.ended:
                world.report(task.id, TaskState.COMPLETE)


acts = st.tuples(st.sampled_from(["scale", "decide", "propose", "end"]), st.integers(0, 5))


@given(st.lists(acts, max_size=30))
def test_leader_changes_neither_double_book_nor_leak_generic_resources(life):
    """A leader may be replaced between a decision and its proposal, which comes all the same."""
    world = World()
    world.nodes(
        a_node("n0", generic=(*named("gpu", "a", "b", "c"), *counted("ssd", SSDS))),
        a_node("n1", generic=(*named("gpu", "a"), *counted("ssd", SSDS))),
    )
    late: list[Decision] = []
    for what, number in life:
        act(world, late, what, number)
        check(world.store)
    for service in list(world.store.services()):
        world.service(a_service(service.id, replicas=0))
    world.run()
    world.service(a_service("last", replicas=4, generic=counted("gpu", 1)))
    world.run()
    assert len(world.running("last")) == 4  # all that the nodes have is free again
