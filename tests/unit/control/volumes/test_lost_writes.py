"""What the list of problems says before and after a copy takes over from a lost node."""

import re
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.service_notes import named_times, service_notes
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.times import local_text
from swarmlet.model.objects import NodeState
from swarmlet.model.problems import ProblemKind
from swarmlet.model.specs import Availability
from swarmlet.runtime.clock import SECOND, format_time
from swarmlet.state import formats
from swarmlet.state.commands import encode

from tests.fakes.world import result_of
from tests.unit.control.volumes.cluster import change_group, deployed, lose, wait
from tests.unit.control.volumes.test_volumes import move


def listed(world, kind=ProblemKind.WRITES_LOST):
    return [p for p in result_of(find_problems(world.store, world.now)) if p.kind is kind]


def outage(world):
    """Switch off n1, and return the reason for which the service is down a minute later."""
    world.node_state("n1", NodeState.DOWN)
    wait(world, 60)
    (problem,) = listed(world, ProblemKind.SERVICE_UNHEALTHY)
    assert "is down" in problem.title
    return problem.reason


def test_an_outage_says_when_a_copy_takes_over_and_which_writes_are_lost():
    world = deployed(volumes_copies="2")
    wait(world, 100)
    due, copied = format_time(world.now + 300 * SECOND), world.group().copies[0].data_at
    assert outage(world).endswith(
        f"; unless you act, the copy on host-n2 takes over at {due}, "
        f"and the writes since {format_time(copied)} are lost then"
    )


@pytest.mark.parametrize("obstacle", ["drain", "image"])
def test_an_outage_announces_no_copy_that_cannot_take_over(obstacle):
    world = deployed(volumes_copies="2")
    if obstacle == "drain":
        world.availability("n2", Availability.DRAIN)
    else:
        change_group(world, copies=(replace(world.group().copies[0], image_error="denied"),))
    assert "takes over" not in outage(world)


@pytest.mark.parametrize("names", [("data",), ("data", "logs")])
def test_a_failover_that_loses_writes_is_one_event_that_is_listed_for_an_hour(names):
    world = deployed(*names, volumes_copies="2")
    wait(world, 100)
    copied = format_time(world.group().copies[0].data_at)
    lose(world)
    (event,) = listed(world)
    assert event.title == f"volume {' + '.join(names)} has lost the writes since {copied}"
    assert event.reason.startswith("the copy on node host-n2 took over from host-n1")
    assert (event.kind.is_event, event.service, event.since) == (True, "name-web", world.now)
    move(world, "data", "n3")
    wait(world, 3500)
    assert (world.group().primary, listed(world)) == ("n3", [event])
    wait(world, 100)
    assert not listed(world)


def test_a_second_failover_is_another_event():
    world = deployed(volumes_copies="3")
    lose(world)
    (first,) = listed(world)
    lose(world, world.group().primary)
    (second,) = listed(world)
    assert first.id != second.id


def test_a_failover_to_a_copy_with_all_writes_is_no_event():
    world = deployed(volumes_copies="2")
    world.availability("n1", Availability.DRAIN)
    wait(world, 10)
    assert outage(world).endswith(", with all writes")
    wait(world, 300)
    assert (world.group().primary, listed(world)) == ("n2", [])


@pytest.mark.parametrize("source", ["", "n2"])
def test_a_move_or_a_failover_that_a_user_asked_for_is_no_event(source):
    world = deployed(volumes_copies="2")
    if source:
        outage(world)
    move(world, "data", "n2", source)
    assert (world.group().primary, listed(world)) == ("n2", [])


def test_beside_an_older_manager_a_failover_is_announced_without_a_time_or_event(monkeypatch):
    monkeypatch.setattr("tests.fakes.world.FORMAT", formats.V0_3)
    monkeypatch.setattr("tests.fakes.world.encode", lambda *args: encode(*args, formats.V0_3))
    world = deployed(volumes_copies="2")
    assert "takes over after 5m" in outage(world)
    wait(world, 300)
    assert (world.group().primary, listed(world)) == ("n2", [])


def as_read_in_new_york(world):
    """All sentences about the service and its volume, as the dashboard shows them there."""
    (service,) = world.store.services()
    times = named_times(world.store, service)
    cluster = ClusterModel(at=world.now, times=times, zone=ZoneInfo("America/New_York"))
    problems = result_of(find_problems(world.store, world.now))
    sentences = [f"{problem.title}; {problem.reason}" for problem in problems]
    sentences += (line for _, line in service_notes(world.store, service))
    return local_text(cluster, "\n".join(sentences))


def test_the_dashboard_shows_the_times_of_a_failover_in_the_users_time_zone():
    world = deployed(volumes_copies="2")
    wait(world, 100)
    outage(world)
    before = as_read_in_new_york(world)
    assert re.search(r"takes over at [\d:]{8} \(in 4 minutes\), and the writes since", before)
    wait(world, 300)
    after = as_read_in_new_york(world)
    assert re.search(r"has lost the writes since [\d:]{8};", after)
    assert "UTC" not in before + after
