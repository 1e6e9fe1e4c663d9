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


def test_a_manager_that_may_only_be_cut_off_does_not_advise_forcing_a_new_cluster(world):
    assert "force" not in problem_of(world).advice


def test_a_leaderless_manager_that_reaches_a_majority_advises_running_doctor(world):
    problem = problem_of(world, ALONE | {"m2": True})
    assert problem.reason.startswith("it reaches 2 of 3 managers, but follows none")
    assert "doctor" in problem.advice


@pytest.mark.parametrize(
    ("targets", "is_planned"),
    [([], False), (["m2"], False), (["m2", "m3"], True), (["m1"], True), ([""], True)],
)
def test_a_silence_for_one_manager_does_not_hide_the_failure_of_another(world, targets, is_planned):
    for target in targets:
        scope = SilenceScope.NODE if target else SilenceScope.CLUSTER
        until = world.now + 60 * SECOND
        world.ok(PutSilence(silence=Silence(scope=scope, target=target, until=until)))
    assert leaderless.is_planned(world.store, problem_of(world), ALONE, world.now) is is_planned


def test_a_missing_leader_does_not_count_as_planned_work_if_all_managers_answer(world):
    voters = dict.fromkeys(ALONE, True)
    assert not leaderless.is_planned(world.store, problem_of(world, voters), voters, world.now)


def test_a_leaderless_problem_is_stored_once_and_is_not_notified_a_second_time(world):
    world.ok(leaderless.hand_over(world.store, problem_of(world)))
    assert (len(world.store.reported_problems), len(world.store.outbox)) == (1, 0)
    assert leaderless.hand_over(world.store, problem_of(world)) is None


def test_the_leaderless_problem_is_not_stored_while_an_older_manager_could_not_read_it(world):
    world.store.format = formats.V0_3
    assert leaderless.hand_over(world.store, problem_of(world)) is None
