"""The times and options of ``cp --backup`` and ``volume restore``, and a broken download."""

import datetime as dt
import time

import pytest
from swarmlet.cli.errors import InvalidSpec
from swarmlet.cli.stacks.config import _way_for_data
from swarmlet.cli.volume_backups import end_of

from tests.fakes.api_server import Pieces
from tests.unit.features.volumes.test_archives import tar_of

DATA = "/swarmlet/volumes/shop_data"


@pytest.fixture(autouse=True)
def _in_berlin(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "Europe/Berlin")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("tuesday", "2026-01-20 23:59:59"),
        ("Last  Mon", "2026-01-26 23:59:59"),
        ("today", "2026-01-27 23:59:59"),
        ("yesterday 3:00", "2026-01-26 03:00:59"),
        ("2026-01-20 UTC", "2026-01-21 00:59:59"),
        ("2026-01-20T03:00+00:00", "2026-01-20 04:00:59"),
        ("2026-01-20 03:00:05 UTC", "2026-01-20 04:00:05"),
        ("2025-03-30", "2025-03-30 23:59:59"),
        ("3 days ago", "2026-01-24 12:00:00"),
        ("2h", "2026-01-27 10:00:00"),
    ],
)
def test_a_typed_day_or_time_means_its_last_second_in_the_users_zone(text, expected):
    tuesday_noon = dt.datetime(2026, 1, 27, 11, tzinfo=dt.UTC)
    assert time.strftime("%F %T", time.localtime(end_of(text, tuesday_noon))) == expected


@pytest.mark.parametrize("text", ["", "4f2a", "1234", "2026-02-30", "2027-01-20", "someday"])
def test_an_invalid_or_future_time_is_refused(text):
    with pytest.raises(InvalidSpec):
        end_of(text, dt.datetime(2026, 1, 27, tzinfo=dt.UTC))


def test_cp_from_a_backup_fails_if_the_stream_breaks_after_the_end_of_the_archive(
    api, cli, tmp_path
):
    backup = {"ID": "a" * 64, "CreatedAt": "2026-01-19T02:00:20Z"}
    api.on(f"GET {DATA}/backups", {"Backups": [backup]})
    api.on(f"GET {DATA}/archive", Pieces([tar_of({"a": "old"})], cut=True))
    assert cli("cp", "--backup", "latest", "shop_data:a", str(tmp_path)).status == 6


@pytest.mark.parametrize(
    "words",
    [
        "cp --backup latest ./a shop_web:/srv",
        "cp --backup latest -L shop_web:/srv/a .",
        "cp --from /b shop_web:/srv/a .",
        "volume restore -y --into= shop_data",
        "volume restore -y --upload= shop_data",
        "volume restore -y --discard shop_data",
        "volume restore -y --subpath a shop_data",
        "volume restore -y --into a --as b shop_data",
        "volume restore -y --upload . --into staging_data shop_data",
    ],
)
def test_options_that_would_have_no_effect_are_refused_before_any_request(api, cli, words):
    assert (cli(*words.split()).status, api.requests) == (2, [])


def test_the_advice_for_uploading_a_mounted_tar_file_says_not_to_unpack_it():
    assert "--no-unpack --upload dump.tar" in _way_for_data("dump.tar", "shop_dump.path")
