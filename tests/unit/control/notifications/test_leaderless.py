"""What a manager without a leader says, and when planned work explains it."""

import pytest
from swarmlet.control.notifications import leaderless
from swarmlet.model.notifications.records import (
    NotificationReceiver,
    ReceiverForm,
    Silence,
    SilenceScope,
)
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.commands import AddReceiver, PutSilence

from tests.fakes.world import World, a_node

ALONE = {"m1": True, "m2": False, "m3": False}


@pytest.fixture
def world():
    world = World()
    world.nodes(*map(a_node, ALONE))
    receiver = NotificationReceiver(name="chat", url="http://chat/", form=ReceiverForm.JSON)
    world.ok(AddReceiver(receiver=receiver))
    return world


def problem_of(world, voters=ALONE):
    return leaderless.problem_of(world.store, world.store.node("m1"), voters, world.now)


def test_no_advice_splits_a_cluster_from_which_the_manager_is_only_cut_off(world):
    assert "force" not in problem_of(world).advice


def test_managers_that_answer_are_not_to_be_started(world):
    problem = problem_of(world, ALONE | {"m2": True})
    assert problem.reason.startswith("it reaches 2 of 3 managers, but follows none")
    assert "doctor" in problem.advice


@pytest.mark.parametrize(
    ("targets", "is_planned"),
    [([], False), (["m2"], False), (["m2", "m3"], True), (["m1"], True), ([""], True)],
)
def test_work_on_one_manager_does_not_hide_the_failure_of_another(world, targets, is_planned):
    for target in targets:
        scope = SilenceScope.NODE if target else SilenceScope.CLUSTER
        until = world.now + 60 * SECOND
        world.ok(PutSilence(silence=Silence(scope=scope, target=target, until=until)))
    assert leaderless.is_planned(world.store, problem_of(world), ALONE, world.now) is is_planned


def test_managers_that_all_answer_are_no_planned_work(world):
    voters = dict.fromkeys(ALONE, True)
    assert not leaderless.is_planned(world.store, problem_of(world, voters), voters, world.now)


def test_the_leader_learns_of_the_problem_once_and_without_a_second_message(world):
    world.ok(leaderless.hand_over(world.store, problem_of(world)))
    assert (len(world.store.reported_problems), len(world.store.outbox)) == (1, 0)
    assert leaderless.hand_over(world.store, problem_of(world)) is None


def test_a_manager_that_does_not_know_the_kind_never_gets_it(world):
    world.store.format = formats.V0_3
    assert leaderless.hand_over(world.store, problem_of(world)) is None
