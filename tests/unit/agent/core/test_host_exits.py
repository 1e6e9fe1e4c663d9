"""Which containers went down with their host."""

import pytest
from swarmlet.agent.core.host_exits import ContainerExit, ended_by_host
from swarmlet.engine.incarnation import Incarnation
from swarmlet.runtime.clock import SECOND, Instant

START = 1_000_000 * SECOND
NOW = Incarnation(name="second", started_at=Instant(START))


def exited(task, code, seconds, *, seen_in="first", grace=10, runs_once=True) -> ContainerExit:
    """A container's exit, ``seconds`` after the start of the current engine."""
    return ContainerExit(
        task_id=task,
        exit_code=code,
        finished_at=Instant(START + int(seconds * SECOND)),
        seen_in=seen_in,
        grace=grace * SECOND,
        runs_once=runs_once,
    )


@pytest.mark.parametrize("neighbour", [exited("b", 0, -60), exited("b", 255, 0.1)])
def test_a_service_container_of_an_earlier_engine_process_restarts_whatever_its_exit_time(
    neighbour,
):
    assert ended_by_host([exited("db", 0, -900, runs_once=False), neighbour], NOW) == {"db", "b"}


def test_a_container_with_a_long_grace_period_does_not_hide_which_others_ended_with_the_host():
    exits = [exited("done", 0, -600), exited("quick", 0, -300), exited("slow", 0, -9, grace=300)]
    assert ended_by_host(exits, NOW) == {"quick", "slow"}


def test_a_container_found_dead_after_a_power_cut_went_down_with_its_host():
    assert ended_by_host([exited("a", 255, 0.1)], NOW) == {"a"}


def test_an_exit_before_a_power_cut_is_not_blamed_on_the_host():
    exits = [exited("a", 255, 0.1), exited("b", 1, -5), exited("c", 0, -0.5)]
    assert ended_by_host(exits, NOW) == {"a"}


def test_exits_during_an_orderly_engine_stop_are_blamed_on_the_host():
    exits = [exited("a", 0, -14), exited("b", 3, -14), exited("c", 137, -4), exited("d", 143, -1)]
    assert ended_by_host(exits, NOW) == {"a", "b", "c", "d"}


def test_an_exit_long_before_the_engine_stopped_is_not_blamed_on_the_host():
    assert ended_by_host([exited("a", 0, -300), exited("b", 137, -4)], NOW) == {"b"}


def test_an_exit_without_an_engine_restart_is_not_blamed_on_the_host():
    assert ended_by_host([exited("a", 137, 100, seen_in="second")], NOW) == frozenset()


def test_the_exit_of_a_container_never_seen_running_is_not_blamed_on_the_host():
    assert ended_by_host([exited("a", 1, -1, seen_in="")], NOW) == frozenset()


def test_containers_that_the_next_engine_kills_went_down_with_the_host():
    assert ended_by_host([exited("a", 137, 0.5), exited("b", 0, 0.4)], NOW) == {"a", "b"}


def test_exit_code_255_shows_a_power_cut_even_without_the_engines_start_time():
    unknown = Incarnation(name="second", started_at=Instant(0))
    assert ended_by_host([exited("a", 255, 0.1), exited("b", 1, -1)], unknown) == {"a"}


def test_a_clock_that_was_set_while_the_host_booted_does_not_hide_a_power_cut():
    assert ended_by_host([exited("a", 255, -1)], NOW) == {"a"}


def test_an_exit_without_a_finish_time_is_blamed_on_the_host():
    """This holds however the other containers ended."""
    lost = exited("a", 255, -START / SECOND)
    assert ended_by_host([lost, exited("b", 0, -14), exited("c", 0, -300)], NOW) == {"a", "b"}
