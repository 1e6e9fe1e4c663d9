"""Times in any warning or error of a server are shown in the reader's zone."""

import time
from unittest import mock

import pytest
from swarmlet.runtime.clock import SECOND, format_time, in_local_zone

IN_UTC = format_time(1_800_000_000 * SECOND)
IN_NEW_YORK = "2027-01-15 03:00:00 EST"


@pytest.fixture(autouse=True)
def _new_york():
    with mock.patch.dict("os.environ", TZ="America/New_York"):
        time.tzset()
        yield
    time.tzset()


def test_warnings_and_errors_have_local_times(cli, api):
    api.on("GET /swarmlet/volumes/data", {"Name": "data", "Warnings": [f"the copy is of {IN_UTC}"]})
    api.refuse("GET /swarmlet/volumes/other", 409, f"not before {IN_UTC}")
    assert cli("volume", "inspect", "data", "other").err.count(IN_NEW_YORK) == 2


@pytest.mark.parametrize("text", ["2027-13-45 08:00:00 UTC", "0001-01-01 00:00:00 UTC"])
def test_text_without_a_valid_time_is_not_changed_by_the_conversion_to_local_time(text):
    assert in_local_zone(text) == text
