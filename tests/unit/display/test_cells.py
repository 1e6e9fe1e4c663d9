"""Ports, sizes and ages in cells."""

import pytest
from swarmlet.display.amounts import short_bytes
from swarmlet.display.cells import ENDED
from swarmlet.display.resources.services import format_ports
from swarmlet.model.objects import TaskState
from swarmlet.model.quantities import NANOS, format_age

from tests.fakes.boards import port, service


@pytest.mark.parametrize(
    ("ports", "shown"),
    [
        ([port(8443, 443), port(80, 80), port(53, 53, protocol="udp")], "80 8443→443 53/udp"),
        ([port(number, number) for number in range(8000, 8100)], "8000-8099"),
        ([port(8000, 80), port(8001, 80), port(8002, 81)], "8000-8001→80 8002→81"),
        ([port(80, 80), port(81, 81, publish_mode="host")], "80 81 host"),
        ([port(0, 80, publish_mode="host")], "→80 host"),
    ],
)
def test_the_dashboard_shortens_ports_and_joins_them_into_ranges(ports, shown):
    assert format_ports(service("web", 1, "app", published=tuple(ports))) == shown


def test_ports_that_an_older_manager_sends_as_text_are_shown_as_they_are():
    assert format_ports(service("web", 1, "app", ports=("*:8080->80/tcp",))) == "*:8080->80/tcp"


@pytest.mark.parametrize(
    ("size", "shown"),
    [(812, "812B"), (1023, "1023B"), (2 << 20, "2.0M"), (10_200, "10K"), (160 << 30, "160G")],
)
def test_a_short_size_has_at_most_five_cells(size, shown):
    assert short_bytes(size) == shown


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [
        (-5, "0s"), (0.9, "0s"), (252.5, "4m12s"), (3600, "1h"), (86_399, "23h59m"),
        (187_261, "2d4h"), (9 * 86_400, "9d"), (101 * 86_400 - 1, "100d"),
    ],
)  # fmt: skip
def test_an_age_has_at_most_two_units(seconds, shown):
    assert format_age(int(seconds * NANOS)) == shown


def test_the_ended_states_are_those_of_the_stored_tasks():
    assert {state.api_name for state in TaskState if state.ended} == ENDED
