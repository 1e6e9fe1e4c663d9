"""Checks that a leader's state continues the state of the last leader that a node followed."""

import pytest
from swarmlet.model.lineage import (
    EPOCHS_KEPT,
    Descent,
    Epoch,
    LeaderPosition,
    contains,
    judge_descent,
)

#: Leadership "a" wrote the entries 11 to 20, and "b" those from 21 to INDEX.
EPOCHS = (Epoch("a", 10), Epoch("b", 20))
INDEX = 30
THREE = ("m1", "m2", "m3")


@pytest.mark.parametrize(
    ("epoch", "index", "contained"),
    [
        ("b", 30, True),
        ("b", 31, False),
        ("a", 20, True),
        pytest.param("a", 21, False, id="the index was used again by a later leadership"),
        pytest.param("other", 5, False, id="a leadership that this state never had"),
        ("", 30, True),
        ("", 31, False),
    ],
)
def test_a_state_includes_a_leaders_log_entries_only_up_to_the_end_of_its_epoch(
    epoch, index, contained
):
    assert contains(EPOCHS, INDEX, LeaderPosition(epoch=epoch, index=index)) is contained


def test_a_state_without_recorded_leader_epochs_does_not_include_a_position_in_one():
    assert not contains((), INDEX, LeaderPosition(epoch="a", index=1))


def test_a_position_older_than_all_kept_epochs_is_checked_by_its_index():
    epochs = [Epoch(f"e{number}", 100 + number) for number in range(EPOCHS_KEPT)]
    assert contains(epochs, 1000, LeaderPosition(epoch="forgotten", index=100))
    assert not contains(epochs, 1000, LeaderPosition(epoch="forgotten", index=101))


def judge(
    position: LeaderPosition,
    *,
    generation: int = 0,
    voters: tuple[str, ...] = THREE,
    removed: tuple[str, ...] = (),
) -> Descent:
    known = [voter for voter in position.voters if voter not in removed]
    return judge_descent(
        position,
        generation=generation,
        epochs=EPOCHS,
        index=INDEX,
        voters=voters,
        known_voters=known,
    )


def test_managers_are_accepted_if_their_state_includes_what_a_node_last_saw():
    assert judge(LeaderPosition(epoch="a", index=15, voters=THREE)) is Descent.CONTINUES


def test_a_forced_new_cluster_is_accepted_whatever_leader_a_node_last_followed():
    lost = LeaderPosition(epoch="lost", index=99, voters=THREE)
    assert judge(lost, generation=1, voters=("m1",)) is Descent.CONTINUES


def test_a_manager_state_from_before_force_new_cluster_counts_as_rolled_back():
    forced = LeaderPosition(generation=1, index=5, voters=("m1",))
    assert judge(forced, voters=("m1",)) is Descent.ROLLED_BACK


@pytest.mark.parametrize(
    ("voters", "voters_then", "descent"),
    [
        (THREE, THREE, Descent.ROLLED_BACK),
        (THREE, ("m1", "m2", "m4"), Descent.ROLLED_BACK),
        (THREE, ("m1", "m4", "m5"), Descent.OTHER_CLUSTER),
        (("m1", "m2"), ("m1",), Descent.OTHER_CLUSTER),
        pytest.param(("m1",), ("m2", "m3"), Descent.ROLLED_BACK, id="the only manager"),
    ],
)
def test_missing_log_entries_count_as_a_rollback_if_most_managers_are_the_same(
    voters, voters_then, descent
):
    position = LeaderPosition(epoch="lost", index=25, voters=voters_then)
    assert judge(position, voters=voters) is descent


def test_a_node_from_a_split_off_cluster_is_accepted_once_its_managers_are_removed():
    forced = LeaderPosition(generation=1, epoch="split", index=25, voters=("m3",))
    assert judge(forced, voters=("m1", "m2")) is Descent.OTHER_CLUSTER
    assert judge(forced, voters=("m1", "m2"), removed=("m3",)) is Descent.CONTINUES


def test_a_node_that_followed_unknown_managers_counts_as_from_another_cluster():
    """Such managers may have joined after the disk copy that this state started from."""
    position = LeaderPosition(epoch="later", index=25, voters=("m4",))
    assert judge(position, removed=("m4",)) is Descent.OTHER_CLUSTER
