"""Times in the reader's zone, and deadlines."""

from zoneinfo import ZoneInfo

import pytest
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.times import local_text, local_time, time_left
from swarmlet.runtime.clock import format_time

from tests.fakes.boards import NOW, ago

NEW_YORK = ClusterModel(at=NOW, zone=ZoneInfo("America/New_York"))
DAY = 86_400


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "10:02:10"),
        (11 * 3600, "13 Mar 23:02:10"),  # the same day in UTC
        (10 * DAY, "4 Mar 09:02:10"),  # before summer time began
        (365 * DAY, "14 Mar 2025 10:02:10"),
    ],
)
def test_a_time_has_the_readers_zone_and_its_day_unless_that_is_today(seconds, text):
    assert local_time(NEW_YORK, ago(seconds)) == text


@pytest.mark.parametrize(
    ("seconds", "text"), [(298, "in 5 minutes"), (40, "in 40 seconds"), (0, ""), (-5, "")]
)
def test_a_deadline_is_shown_with_the_time_that_is_left(seconds, text):
    assert time_left(NEW_YORK, ago(-seconds)) == text


def test_only_the_times_that_the_manager_has_listed_are_converted_to_local_time():
    due, unlisted = format_time(ago(-300)), format_time(ago(60))
    cluster = ClusterModel(at=NOW, zone=NEW_YORK.zone, times={due: ago(-300)})
    text = local_text(cluster, f"at {due}, since {unlisted}")
    assert text == "at 10:07:10 (in 5 minutes), since 2026-03-14 14:01:10 UTC"
