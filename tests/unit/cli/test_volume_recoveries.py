"""``cp --backup``, and ``volume restore`` with a day, ``--into`` or ``--upload``."""

import datetime as dt
import time

import pytest
from swarmlet.cli.errors import InvalidSpec
from swarmlet.cli.stacks.config import _way_for_data
from swarmlet.cli.volume_backups import end_of
from swarmlet.client.api import Client

from tests.fakes import swarm
from tests.fakes.api_server import Pieces
from tests.unit.features.volumes.test_archives import entries_of, tar_of

DATA = "/swarmlet/volumes/shop_data"
TIMES = {"a": "2026-01-19T02:00:20Z", "b": "2026-01-20T22:30:00.5Z", "c": "2026-01-20T23:30:00Z"}


@pytest.fixture(autouse=True)
def _in_berlin(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "Europe/Berlin")
        time.tzset()
        yield
    time.tzset()


@pytest.fixture(autouse=True)
def _volumes(api):
    backups = [{"ID": letter * 64, "CreatedAt": at} for letter, at in TIMES.items()]
    api.on(f"GET {DATA}/backups", {"Backups": backups})
    api.on(f"GET {DATA}", {})
    api.on("GET /swarmlet/volume-protection", [])
    api.on(f"POST {DATA}/restore", {"ID": "r"})
    for route in (DATA, "/swarmlet/volumes/staging_data"):
        api.on(f"GET {route}/requests/r", {"State": "done", "Message": "restored"})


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
def test_a_day_or_a_time_reaches_to_its_end_in_the_users_zone(text, expected):
    tuesday_noon = dt.datetime(2026, 1, 27, 11, tzinfo=dt.UTC)
    assert time.strftime("%F %T", time.localtime(end_of(text, tuesday_noon))) == expected


@pytest.mark.parametrize("text", ["", "4f2a", "1234", "2026-02-30", "2027-01-20", "someday"])
def test_what_is_no_time_in_the_past_is_refused(text):
    with pytest.raises(InvalidSpec):
        end_of(text, dt.datetime(2026, 1, 27, tzinfo=dt.UTC))


@pytest.mark.parametrize(
    ("text", "ident", "said"),
    [
        ("2026-01-20", "b" * 64, "made 2026-01-20 23:30:00 CET\n"),
        ("2026-01-20 22:30:00 UTC", "b" * 64, "bbbbbbbb"),
        ("2026-01-19 03:00", "a" * 64, "aaaaaaaa"),
        ("2026-01-22", "c" * 64, "none from the 24 hours before"),
        ("latest", "", ""),
        ("12345678", "12345678", ""),
    ],
)
def test_a_restore_takes_the_last_backup_by_a_time_and_names_it(api, cli, text, ident, said):
    assert said in cli("volume", "restore", "-y", "--backup", text, "shop_data").err
    assert api.sent(f"POST {DATA}/restore")[0].body["Backup"] == ident


def test_a_day_does_not_quietly_mean_the_backup_of_a_volume_that_started_empty(api, cli):
    api.routes[f"GET {DATA}/backups"]["Backups"][1]["OfNewVolume"] = True
    result = cli("volume", "restore", "--backup", "2026-01-20", "shop_data")
    assert "for the earlier one's data, use --backup aaaaaaaa" in result.err


def test_a_day_before_all_backups_restores_nothing(api, cli):
    result = cli("volume", "restore", "-y", "--backup", "2026-01-18", "shop_data")
    assert (result.status, api.sent(f"POST {DATA}/restore")) == (3, [])
    assert "the oldest backup of volume shop_data is of 2026-01-19" in result.err


# --- cp -------------------------------------------------------------------------------------------


def deploy(api, name, *mounts):
    service = swarm.service(name)
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] = [
        {"Type": "volume", "Source": source, "Target": target, "VolumeOptions": options}
        for source, target, options in mounts
    ]
    api.on(f"GET /services/{name}", service)


@pytest.mark.parametrize(
    ("source", "volume", "path"),
    [
        ("shop_data:up/a", "shop_data", "/up/a"),
        ("shop_data:/srv/a", "shop_data", "/a"),
        ("shop_web:/srv/x/../a", "shop_data", "/a"),
        ("shop_web:/srv/part/a", "shop_data", "/sub/a"),
        ("shop_web:/srv/partial/a", "shop_data", "/partial/a"),
        ("shop_web.2:/own/a", "own-2", "/a"),
        ("other.path:a", "other.path", "/a"),
    ],
)
def test_a_file_is_found_by_its_path_in_a_service_or_in_a_volume(
    api, cli, tmp_path, source, volume, path
):
    deploy(api, "shop_data", ("shop_data", "/srv", {}))
    deploy(
        api,
        "shop_web",
        ("shop_data", "/srv/part/", {"Subpath": "sub"}),
        ("shop_data", "/srv", {}),
        ("own-{{.Task.Slot}}", "/own", {}),
    )
    route = f"GET /swarmlet/volumes/{volume}"
    api.on(f"{route}/backups", api.routes[f"GET {DATA}/backups"])
    api.on(f"{route}/archive", Pieces([tar_of({"a": "old"})]))
    assert cli("cp", "--backup", "2026-01-20", source, str(tmp_path)).status == 0
    assert (tmp_path / "a").read_text() == "old"
    assert api.sent(f"{route}/archive")[0].query == {"backup": "b" * 64, "path": path}


@pytest.mark.parametrize(
    ("source", "file"),
    [("shop_web:/srv", "srv/a"), ("shop_web:/srv/.", "a"), ("shop_data:/", "shop_data/a")],
)
def test_a_whole_volume_gets_the_name_by_which_it_was_asked_for(api, cli, tmp_path, source, file):
    deploy(api, "shop_web", ("shop_data", "/srv", {}))
    api.on(f"GET {DATA}/archive", Pieces([tar_of({".": None, "./a": "old"})]))
    assert cli("cp", "--backup", "latest", source, str(tmp_path)).status == 0
    assert (tmp_path / file).read_text() == "old"


def test_a_path_outside_the_volumes_is_not_looked_for_in_them(api, cli):
    deploy(api, "shop_web", ("shop_data", "/srv", {}), ("", "/srv/cache", {}))
    for path in ("/etc/a", "/srv/cache/a"):
        result = cli("cp", "--backup", "latest", f"shop_web:{path}", ".")
        assert (result.status, "its volumes are at /srv\n" in result.err) == (3, True)


def test_a_mistyped_name_is_not_taken_for_a_volume_without_backups(api, cli):
    for name in ("shop_data", "shop_dta"):
        api.refuse(f"GET /swarmlet/volumes/{name}/backups", 400, "no place", code="invalid")
    assert "no place" in cli("cp", "--backup", "latest", "shop_data:a", ".").err
    assert "there is no volume shop_dta" in cli("cp", "--backup", "latest", "shop_dta:a", ".").err


def test_a_copy_fails_if_the_node_fails_after_the_archives_end(api, cli, tmp_path):
    api.on(f"GET {DATA}/archive", Pieces([tar_of({"a": "old"})], cut=True))
    assert cli("cp", "--backup", "latest", "shop_data:a", str(tmp_path)).status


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
def test_options_that_would_be_overlooked_are_refused(api, cli, words):
    assert (cli(*words.split()).status, api.requests) == (2, [])


@pytest.mark.parametrize(
    ("words", "source", "warning"),
    [("--as=", "", "--as is empty"), ("--from old --backup 4f2a91c7", "old", "is ignored")],
)
def test_options_that_never_had_an_effect_give_a_warning(api, cli, words, source, warning):
    api.on("POST /swarmlet/volumes/shop_data/restore", {"ID": ""})
    assert cli("volume", "restore", *words.split(), "shop_data").status == 7
    done = cli("volume", "restore", "-y", *words.split(), "shop_data")
    assert (done.status, warning in done.err) == (0, True)
    sent = api.requests[-1].body
    assert (sent["Repository"], sent["Backup"], sent["Name"]) == (source, "", "")


# --- --into ---------------------------------------------------------------------------------------


def test_a_restore_into_another_volume_asks_about_that_one(api, cli):
    words = ("volume", "restore", "--discard", "--into", "staging_data", "shop_data")
    assert "there is no volume staging_data yet" in cli(*words).err
    api.on("GET /swarmlet/volumes/staging_data", {})
    assert "Give staging_data a backup of shop_data" in cli(*words).err
    assert not api.sent(f"POST {DATA}/restore")
    assert cli(*words, "--yes").out == "staging_data: restored\n"
    body = api.sent(f"POST {DATA}/restore")[0].body
    assert (body["Name"], body["Replace"], body["Discard"]) == ("staging_data", True, True)


def test_a_manager_that_would_overlook_into_gets_no_request(api, cli):
    del api.routes["GET /swarmlet/volume-protection"]
    assert cli("volume", "restore", "-y", "--into", "staging_data", "shop_data").status == 1
    assert not api.sent(f"POST {DATA}/restore")


# --- --upload -------------------------------------------------------------------------------------


@pytest.fixture
def uploads(api, monkeypatch):
    """The entries of each archive that was sent."""
    sent = []

    def upload(_client, _path, _query, archive):
        sent.append(entries_of(b"".join(archive)))
        return {"NodeID": "n2", "Volumes": ["temporary"], "Warnings": []}

    monkeypatch.setattr(Client, "upload", upload)
    api.on("DELETE /swarmlet/volumes/temporary", None)
    return sent


def test_a_folder_or_an_archive_gives_its_contents_and_another_file_itself(
    api, cli, uploads, tmp_path
):
    (folder := tmp_path / "folder").mkdir()
    (folder / ".a").write_text("one")
    (archive := tmp_path / "b.TAR").write_bytes(tar_of({"b": "two"}))
    for words in ([folder], [archive], [folder / ".a"], [archive, "--no-unpack"]):
        assert not cli("volume", "restore", "-y", "shop_data", "--upload", *map(str, words)).status
    assert list(map(list, uploads)) == [[".", "./.a"], ["b"], [".a"], ["b.TAR"]]
    body = api.sent(f"POST {DATA}/restore")[0].body
    assert body == {"Repository": "temporary", "Node": "n2"}
    assert len(api.sent("DELETE /swarmlet/volumes/temporary")) == 4


def test_an_upload_stays_for_another_try_if_its_restore_fails(api, cli, uploads, tmp_path):
    (tmp_path / "a").touch()
    api.on(f"GET {DATA}/requests/r", {"State": "failed", "Message": "the disk is full"})
    result = cli("volume", "restore", "-y", "--upload", str(tmp_path / "a"), "shop_data")
    assert "volume restore --from temporary shop_data" in result.err
    assert (result.status, api.sent("DELETE /swarmlet/volumes/temporary")) == (1, [])


def test_nothing_is_uploaded_without_a_confirmation(cli, uploads, tmp_path):
    (tmp_path / "dump.sql").touch()
    result = cli("volume", "restore", "--upload", str(tmp_path / "dump.sql"), "shop_data")
    assert (result.status, "the one file" in result.err, uploads) == (7, True, [])


def test_an_archive_that_a_stack_mounts_is_to_stay_a_file():
    assert "--no-unpack --upload dump.tar" in _way_for_data("dump.tar", "shop_dump.path")
