"""Quorum arithmetic, and which changes of role it allows."""

import pytest
from msgspec.structs import replace
from swarmlet.control.roles import (
    LAST_MANAGER,
    QUORUM_LOSS,
    awaits_promotion,
    check_promotion,
    demotion_refusal,
    quorum,
    to_demote,
)
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import Role

from tests.fakes.world import World, a_node


@pytest.mark.parametrize(
    ("managers", "needed", "may_be_lost"),
    [(1, 1, 0), (2, 2, 0), (3, 2, 1), (4, 3, 1), (5, 3, 2), (6, 4, 2), (7, 4, 3)],
)
def test_the_quorum_is_a_majority_of_the_managers(managers, needed, may_be_lost):
    assert quorum(managers) == needed
    assert managers - quorum(managers) == may_be_lost


def managers(count: int) -> World:
    world = World()
    world.nodes(*(a_node(f"m{i}", role=Role.MANAGER) for i in range(count)), a_node("worker"))
    return world


def refusal(world: World, leaving: str, voters: list[str], answering: set[str]) -> str | None:
    """The reason of the refusal, without the prefix that Docker gives it."""
    error = demotion_refusal(world.store, leaving, voters, answering)
    return error and error.message.partition("desc = ")[2]


@pytest.mark.parametrize(
    ("count", "leaving", "reachable", "expected"),
    [
        (1, "m0", {"m0"}, LAST_MANAGER),
        (2, "m1", {"m0", "m1"}, None),
        (2, "m1", {"m0"}, None),
        (3, "m2", {"m0", "m1", "m2"}, None),
        (3, "m2", {"m0", "m1"}, None),
        (3, "m1", {"m0", "m1"}, QUORUM_LOSS),
        (4, "m3", {"m0", "m1", "m3"}, None),
        (5, "m0", {"m0", "m1", "m2"}, QUORUM_LOSS),
        (5, "m4", {"m0", "m1", "m2"}, None),
        (3, "worker", set(), None),
        (3, "nobody", set(), None),
    ],
)
def test_a_demotion_is_refused_if_it_loses_the_quorum_or_the_last_manager(
    count, leaving, reachable, expected
):
    """The quorum is counted without the departing manager, so a dead one may be demoted."""
    voters = [f"m{i}" for i in range(count)]
    assert refusal(managers(count), leaving, voters, reachable) == expected


def test_two_demotions_at_once_do_not_lose_the_last_manager():
    """One manager is already being demoted, so it does not count as remaining."""
    world = managers(2)
    demoted = replace(a_node("m0", role=Role.WORKER), role=Role.MANAGER)
    world.nodes(demoted)
    assert refusal(world, "m1", ["m0", "m1"], {"m0", "m1"}) == LAST_MANAGER


def test_an_unfinished_promotion_can_be_reverted():
    world = managers(1)
    promoted = replace(a_node("worker", role=Role.MANAGER), role=Role.WORKER)
    world.nodes(promoted)
    assert refusal(world, "worker", ["m0"], {"m0", "worker"}) is None


def test_a_manager_that_does_not_vote_yet_does_not_count_for_the_quorum():
    world = managers(3)
    assert refusal(world, "m0", ["m0"], {"m0", "m1", "m2"}) == LAST_MANAGER
    assert refusal(world, "m0", ["m0", "m1"], {"m0", "m2"}) == QUORUM_LOSS


def test_a_refused_demotion_names_the_managers_that_do_not_answer():
    voters = ["m0", "m1", "m2", "m3", "m4"]
    error = demotion_refusal(managers(5).store, "m0", voters, {"m0", "m1", "m3"})
    assert error is not None
    assert error.advice.endswith(": host-m2, host-m4")


@pytest.mark.parametrize(
    ("state", "voters", "awaited"),
    [
        (NodeState.READY, ["m0"], True),
        (NodeState.READY, ["m0", "new"], False),
        (NodeState.DOWN, ["m0"], False),
    ],
)
def test_a_promotion_is_awaited_while_its_node_is_ready_and_has_no_vote(state, voters, awaited):
    world = managers(1)
    world.nodes(a_node("new", role=Role.MANAGER, state=state))
    assert awaits_promotion(world.store, voters) is awaited


def test_a_demoted_node_is_found_whether_it_is_a_manager_in_the_state_or_in_raft():
    world = managers(1)
    world.nodes(replace(a_node("demoted"), role=Role.MANAGER))
    assert to_demote(world.store, ["m0", "demoted", "worker", "gone"], ["m0"]) == ["demoted"]
    assert to_demote(world.store, [], ["m0", "worker", "gone"]) == ["gone", "worker"]


def test_a_worker_that_is_down_cannot_be_promoted():
    check_promotion(a_node("w1"))
    with pytest.raises(FailedPrecondition, match="host-w1 is down"):
        check_promotion(a_node("w1", state=NodeState.DOWN))


def test_the_unfinished_demotion_of_a_down_manager_can_be_reverted():
    check_promotion(replace(a_node("m1", state=NodeState.DOWN), role=Role.MANAGER))
