"""People read times in their own zone, and programs get them as the daemon has sent them."""

import time
from unittest import mock

import pytest
from swarmlet.runtime.clock import SECOND, format_time, in_local_zone

from tests.unit.cli.test_status import entry

STAMP = "2027-01-15T08:00:00Z"
IN_UTC = format_time(1_800_000_000 * SECOND)
IN_NEW_YORK = "2027-01-15 03:00:00 EST"


@pytest.fixture(autouse=True)
def _new_york():
    with mock.patch.dict("os.environ", TZ="America/New_York"):
        time.tzset()
        yield
    time.tzset()


@pytest.fixture(autouse=True)
def _answers(api):
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": "0.4.0"}]})
    api.on("GET /swarmlet/problems", [entry("k", "db", "db is down", Reason=f"since {IN_UTC}")])
    backup = {"ID": "b", "CreatedAt": STAMP, "Volumes": ["data"], "VerifiedAt": ""}
    api.on("GET /swarmlet/volumes/data/backups", {"Backups": [backup]})
    run = {"Number": 1, "State": "complete", "StartedAt": STAMP, "DueAt": STAMP, "Times": 1}
    run |= {"ExitCode": 0, "Duration": None, "Node": "w1", "Message": "", "Log": ""}
    job = {"ID": "j", "Name": "dump", "Schedule": "0 9 * * *", "Zone": "Europe/Berlin"}
    job |= {"State": "scheduled", "NextRun": STAMP, "LastRun": None, "Runs": [run]}
    api.on("GET /swarmlet/jobs", [job])
    api.on("GET /swarmlet/jobs/dump", job)


@pytest.mark.parametrize(
    ("line", "for_programs"),
    [
        ("status", IN_UTC),
        ("volume backups data", IN_UTC),
        ("job ls", "2027-01-15 09:00:00 CET"),
        ("job history dump", "2027-01-15 09:00:00 CET"),
    ],
)
def test_only_people_get_local_times(cli, line, for_programs):
    assert IN_NEW_YORK in cli(*line.split()).out
    assert for_programs in cli(*line.split(), "--format", "json").out


def test_warnings_and_errors_have_local_times(cli, api):
    api.on("GET /swarmlet/volumes/data", {"Warnings": [f"the copy is of {IN_UTC}"]})
    api.refuse("GET /swarmlet/volumes/other", 409, f"not before {IN_UTC}")
    assert cli("volume", "inspect", "data", "other").err.count(IN_NEW_YORK) == 2


@pytest.mark.parametrize("text", ["2027-13-45 08:00:00 UTC", "0001-01-01 00:00:00 UTC"])
def test_what_is_no_time_here_stays(text):
    assert in_local_zone(text) == text
