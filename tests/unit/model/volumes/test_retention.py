"""Which backups ``swarmlet.backup.keep`` keeps."""

import datetime as dt

import pytest
from swarmlet.model.cron import NEVER, parse_cron
from swarmlet.model.volumes.retention import Retention, parse_retention


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("14", Retention(last=14)),
        ("0", Retention()),
        ("7d,4w,12m", Retention(days=7, weeks=4, months=12)),
        (" 3, 7 Days ,6mo", Retention(last=3, days=7, months=6)),
    ],
)
def test_a_retention_is_parsed_from_counts_and_periods(text, expected):
    assert parse_retention(text) == expected


@pytest.mark.parametrize("text", ["", "-1", "7h", "7d,3d", "d", "7d 4w", "1.5w", "9" * 30])
def test_a_malformed_retention_is_refused(text):
    with pytest.raises(ValueError, match="is wanted"):
        parse_retention(text)


def kept(text, times):
    nanos = [int(dt.datetime.fromisoformat(f"{time}Z").timestamp()) * 10**9 for time in times]
    return [times[position] for position in sorted(parse_retention(text).kept(nanos))]


TIMES = [
    *("2026-01-30T03:00", "2026-01-31T03:00", "2026-02-22T03:00", "2026-02-23T03:00"),
    *("2026-03-01T03:00", "2026-03-02T03:00", "2026-03-02T15:00"),
]


@pytest.mark.parametrize(
    ("text", "positions"),
    [
        ("0", range(7)),
        ("2", [5, 6]),
        ("9", range(7)),
        ("3d", [3, 4, 6]),
        ("3w", [2, 4, 6]),  # 22 February and 1 March are Sundays
        ("3m", [1, 3, 6]),
        ("2,2m", [3, 5, 6]),
    ],
)
def test_retention_keeps_the_last_backup_of_each_period(text, positions):
    assert kept(text, TIMES) == [TIMES[position] for position in positions]


@pytest.mark.parametrize("keep", ["1", "5", "3d", "2w", "2m", "3,2d", "7d,4w,3m"])
@pytest.mark.parametrize("times", ["@hourly", "0 3 * * *", "0 3 * * 1"])
@pytest.mark.parametrize("date", ["2026-03-04T14:10", "2026-05-31T23:30"])
def test_the_predicted_expiry_is_when_the_retention_really_removes_the_backup(keep, times, date):
    rule = parse_retention(keep)
    schedule = parse_cron(times)
    made_at = int(dt.datetime.fromisoformat(f"{date}Z").timestamp()) * 10**9
    backups = [made_at]
    latest = made_at
    while backups[0] == made_at:
        latest = schedule.next_after(latest)
        backups.append(latest)
        backups = [backups[position] for position in sorted(rule.kept(backups))]
    assert rule.expires_at(made_at, schedule) == latest


def test_no_expiry_is_predicted_without_a_retention_or_for_a_very_long_one():
    assert Retention().expires_at(0, parse_cron("@daily")) == NEVER
    assert Retention(last=10**6).expires_at(0, parse_cron("@daily")) == NEVER
