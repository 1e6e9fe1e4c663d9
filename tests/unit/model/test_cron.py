"""Cron expressions name the times that cron would run at."""

import datetime as dt
from unittest import mock

import pytest
from swarmlet.model import cron
from swarmlet.model.cron import parse_cron, parse_zone
from swarmlet.runtime.clock import SECOND


def at(text):
    return int(dt.datetime.fromisoformat(f"2026-{text}Z").timestamp()) * SECOND


# Berlin skips 02:00 to 03:00 on 29 March, and repeats it on 25 October; both at 01:00 UTC.
@pytest.mark.parametrize(
    ("expression", "times"),
    [
        ("30 2 * * *", "03-28T00:00 03-28T01:30 03-29T01:00 03-30T00:30"),
        ("5,9 30 2 * * ?", "03-29T00:00 03-29T01:00:05 03-29T01:00:09 03-30T00:30:05"),
        ("30 2 * * *", "10-25T00:00 10-25T00:30 10-26T01:30"),
        ("0 30 2 * * *", "10-25T01:10 10-26T01:30"),
        ("30 * * * *", "10-25T00:00 10-25T00:30 10-25T01:30 10-25T02:30"),
        ("*/20 * * * * *", "01-01T00:00:21 01-01T00:00:40 01-01T00:01 01-01T00:01:20"),
        ("CRON_TZ=Asia/Tokyo @daily", "01-01T00:00 01-01T15:00 01-02T15:00"),
        ("@every 1h30m", "01-01T00:01 01-01T01:30 01-01T03:00"),
        ("0 1 13 * fri", "01-03T00:00 01-09T00:00 01-13T00:00 01-16T00:00"),
    ],
)
def test_due_times_match_cron_also_across_summer_time_changes(expression, times):
    schedule = parse_cron(expression, parse_zone("Europe/Berlin"))
    start, *expected = map(at, times.split())
    previous = None
    for due in expected:
        assert schedule.next_after(previous or start) == due
        assert schedule.latest_due(start, due - 1) == previous
        assert schedule.latest_due(start, due) == schedule.latest_due(0, due + 1) == due
        previous = due


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("", "wrong number of fields"),
        ("@reboot", "wrong number of fields"),
        ("61 * * * *", "bad minute"),
        ("0 0 30 2 *", "bad day-of-month"),
        ("0 0 */31 * 1#2", "does not exist"),
        ("@every 10ms", "between 1s and 366d"),
        ("TZ=Europe @daily", "a time zone"),
        ("TZ=../x @daily", "a time zone"),
        ("1," * 300, "at most 500"),
    ],
)
def test_an_invalid_cron_expression_is_refused(expression, message):
    with pytest.raises(ValueError, match=message):
        parse_cron(expression)


def test_the_next_time_is_worked_out_once_for_all_volumes_with_a_schedule():
    with mock.patch.object(cron, "CronSim", wraps=cron.CronSim) as search:
        schedule = parse_cron("17 4 * * *")
        search.reset_mock()
        due = {schedule.next_after(at("05-06T07:08")) for _ in range(200)}
    assert due == {at("05-07T04:17")}
    assert search.call_count == 1
