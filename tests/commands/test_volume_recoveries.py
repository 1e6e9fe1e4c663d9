"""``cp --backup``, and ``volume restore`` with a day, ``--into`` or ``--upload``."""

import datetime as dt
import re
import tarfile

import pytest

from tests.commands.zones import BERLIN, time_zone
from tests.sim.cluster.keeper import BACKUPS
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.users import service_spec

DATA = "/swarmlet/volumes/shop_data"
RESTORE = ("volume", "restore", "-y")


def deploy(cluster, name, *mounts, replicas=1, labels=BACKUPS):
    """Run a service with volumes, each a name, a target and options."""
    listed = [
        {"Type": "volume", "Source": source, "Target": target, "VolumeOptions": options}
        for source, target, options in mounts
    ]
    cluster.create(
        service_spec(name, "serves:1", replicas, container={"Mounts": listed}, Labels=labels)
    )


def folder_of(cluster, volume="shop_data"):
    return cluster.machines["n1"].engine.folder(volume)


def files_of(cluster, volume="shop_data"):
    files = (path for path in folder_of(cluster, volume).iterdir() if path.stat().st_size)
    return {path.name: path.read_text() for path in files}


def back_up(cluster, files, volume="shop_data"):
    """Back up a volume with these files, then spoil them. Returns the start of the backup's ID."""
    paths = {folder_of(cluster, volume) / name: text for name, text in files.items()}
    for path, text in paths.items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    cluster.ok("volume", "backup", volume)
    for path in paths:
        path.write_text("spoiled")
    return cluster.get(f"/swarmlet/volumes/{volume}/backups")["Backups"][-1]["ID"][:8]


def skip_to(cluster, time):
    instant = int(dt.datetime.fromisoformat(time).timestamp()) * 10**9
    cluster.world.time_skipped += instant - cluster.world.true_time()


@pytest.fixture(autouse=True)
def _shop_in_berlin(cluster):
    wait(cluster.world.keeper.create_password)
    cluster.machines["n1"].engine.shutdown_seconds = (0, 0)
    deploy(cluster, "shop_web", ("shop_data", "/srv", {}), ("", "/srv/cache", {}))
    with time_zone(BERLIN):
        yield


def test_restore_with_a_time_uses_the_last_backup_up_to_that_time_and_says_which(cluster):
    ids = {}
    for name, time in {"a": "19T02:00:20", "b": "20T22:30:00", "c": "20T23:30:00"}.items():
        skip_to(cluster, f"2030-01-{time}Z")
        ids[name] = back_up(cluster, {"file": name})
    skip_to(cluster, "2030-01-27T11:00Z")
    second = cluster.get(f"{DATA}/backups")["Backups"][1]["CreatedAt"][17:19]
    for text, name, said in [
        ("2030-01-20", "b", f"made 2030-01-20 23:30:{second} CET\n"),
        ("2030-01-19 03:00", "a", ids["a"]),
        ("2030-01-22", "c", "none from the 24 hours before"),
        (f"2030-01-20 22:30:{second} UTC", "b", ids["b"]),
        ("latest", "c", ""),
        (ids["a"], "a", ""),
    ]:
        assert said in cluster.ok(*RESTORE, "--backup", text, "shop_data").err
        assert files_of(cluster) == {"file": name}, text


def test_a_restore_by_day_of_a_recreated_volume_names_the_backup_of_the_earlier_volume(
    cluster, cli
):
    earlier = back_up(cluster, {"file": "old"})
    cluster.ok("service", "rm", "shop_web")
    cluster.until(lambda: not cluster.machines["n1"].engine.containers)
    cluster.ok("volume", "rm", "--yes", "shop_data")
    deploy(cluster, "shop_web", ("shop_data", "/srv", {}))
    back_up(cluster, {"file": "new"})
    result = cli("volume", "restore", "--backup", "2030-01-01", "shop_data")
    assert f"for the earlier one's data, use --backup {earlier}" in result.err


def test_restore_with_a_date_before_the_oldest_backup_is_refused(cluster, cli):
    back_up(cluster, {"file": "old"})
    result = cli(*RESTORE, "--backup", "2029-12-30", "shop_data")
    assert (result.status, files_of(cluster)) == (3, {"file": "spoiled"})
    assert not cluster.sent(f"POST {DATA}/restore"), "it would change the files only later"
    assert "the oldest backup of volume shop_data is of 2030-01-01" in result.err


@pytest.mark.parametrize(
    ("words", "text", "warning"),
    [("--as=", "saved", "--as is empty"), ("--from old --backup 4f2a91c7", "old", "is ignored")],
)
def test_options_that_never_had_an_effect_give_a_warning(cluster, cli, words, text, warning):
    back_up(cluster, {"file": "saved"})
    cluster.machines["n1"].engine.create_volume("old", {})
    (folder_of(cluster, "old") / "file").write_text("old")
    assert cli("volume", "restore", *words.split(), "shop_data").status == 7
    assert warning in cluster.ok(*RESTORE, *words.split(), "shop_data").err
    assert files_of(cluster) == {"file": text}
    assert cluster.sent(f"POST {DATA}/restore")[0].body["Backup"] == ""


# --- cp -------------------------------------------------------------------------------------------


def test_a_file_is_found_by_its_path_in_a_service_or_in_a_volume(cluster, tmp_path):
    whole = ("shop_data", "/srv", {})
    deploy(cluster, "shop_data", ("shop_data", "/srv/part/", {"Subpath": "sub"}), whole, replicas=0)
    deploy(cluster, "slots", ("own-{{.Task.Slot}}", "/own", {}), replicas=2)
    deploy(cluster, "other", ("other.path", "/data", {}))
    back_up(cluster, {"a": "top", "up/a": "up", "sub/a": "sub", "partial/a": "partial"})
    back_up(cluster, {"a": "slot 2"}, "own-2")
    back_up(cluster, {"a": "dotted"}, "other.path")
    skip_to(cluster, "2030-01-03T00:00Z")
    back_up(cluster, {})
    for source, text in {
        "shop_data:/srv/a": "top",
        "shop_data:up/a": "up",
        "shop_web:/srv/x/../a": "top",
        "shop_data:/srv/part/a": "sub",
        "shop_data:/srv/partial/a": "partial",
        "slots.2:/own/a": "slot 2",
        "other.path:a": "dotted",
    }.items():
        cluster.ok("cp", "--backup", "2030-01-01", source, tmp_path)
        assert (tmp_path / "a").read_text() == text, source


def test_a_copy_of_a_whole_volume_is_named_after_the_path_or_volume_in_the_command(
    cluster, tmp_path
):
    back_up(cluster, {"a": "old"})
    files = {"shop_web:/srv": "srv/a", "shop_web:/srv/.": "a", "shop_data:/": "shop_data/a"}
    for source, file in files.items():
        assert not (tmp_path / file).exists()
        cluster.ok("cp", "--backup", "latest", source, tmp_path)
        assert (tmp_path / file).read_text() == "old"


def test_cp_from_a_backup_refuses_a_path_outside_the_services_volumes(cli):
    for path in ("/etc/a", "/srv/cache/a"):
        result = cli("cp", "--backup", "latest", f"shop_web:{path}", ".")
        assert (result.status, "its volumes are at /srv\n" in result.err) == (3, True)


def test_a_mistyped_name_is_not_taken_for_a_volume_without_backups(cluster, cli):
    deploy(cluster, "db", ("plain", "/data", {}), labels={})
    assert "no place" in cli("cp", "--backup", "latest", "plain:a", ".").err
    assert "there is no volume plian" in cli("cp", "--backup", "latest", "plian:a", ".").err


# --- --into ---------------------------------------------------------------------------------------


def test_a_restore_into_another_volume_asks_about_the_target_and_changes_only_that(cluster, cli):
    back_up(cluster, {"file": "saved"})
    words = ("volume", "restore", "--discard", "--into", "staging_data", "shop_data")
    assert "there is no volume staging_data yet" in cli(*words).err
    deploy(cluster, "staging_web", ("staging_data", "/srv", {}), labels={})
    (folder_of(cluster, "staging_data") / "test").write_text("row")
    question = cli(*words).err
    assert "Give staging_data a backup of shop_data" in question
    assert "will have the users and passwords of shop_data" in question
    assert files_of(cluster, "staging_data") == {"test": "row"}
    assert not cluster.sent(f"POST {DATA}/restore"), "it would change the files only later"
    assert cluster.ok(*words, "--yes").out.startswith("staging_data: restored")
    held = {name: files_of(cluster, name) for name in cluster.machines["n1"].engine.volumes}
    assert held == {"shop_data": {"file": "spoiled"}, "staging_data": {"file": "saved"}}


def test_a_restore_is_not_sent_to_an_older_manager_that_would_ignore_the_option_into(cluster, cli):
    cluster.script("GET /swarmlet/volume-protection", (404, {"message": "page not found"}))
    assert cli(*RESTORE, "--into", "staging_data", "shop_data").status == 1
    assert not cluster.sent(f"POST {DATA}/restore")


# --- --upload -------------------------------------------------------------------------------------


def test_an_upload_restores_the_contents_of_a_folder_or_archive_and_any_other_file_as_it_is(
    cluster, tmp_path
):
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder/.a").write_text("one")
    with tarfile.open(tmp_path / "b.TAR", "w") as archive:
        archive.add(tmp_path / "folder/.a", "b")
    names = {"folder": ".a", "b.TAR": "b", "folder/.a": ".a", "b.TAR --no-unpack": "b.TAR"}
    for words, name in names.items():
        cluster.ok(*RESTORE, "shop_data", "--upload", *words.split())
        assert list(files_of(cluster)) == [name]
    machine = cluster.machines["n1"]
    for request in cluster.sent(f"POST {DATA}/restore"):
        assert request.body["Node"] == machine.node_id
        assert request.body["Repository"] not in machine.engine.volumes


def test_an_upload_stays_for_another_try_if_its_restore_fails(cluster, tmp_path):
    (tmp_path / "a").write_text("one")
    cluster.machines["n1"].engine.shutdown_seconds = (5, 5)
    command = cluster.start(*RESTORE, "--upload", "a", "shop_data")
    cluster.until(lambda: any("/requests/" in request.path for request in command.requests))
    cluster.ok("volume", "cancel", "shop_data")
    assert cluster.finish(command).status == 1
    upload = re.search(r"volume restore --from (\S+) shop_data", command.err)[1]
    cluster.ok(*RESTORE, "--from", upload, "shop_data")
    assert files_of(cluster) == {"a": "one"}


def test_nothing_is_uploaded_without_a_confirmation(cli, cluster, tmp_path):
    (tmp_path / "dump.sql").touch()
    result = cli("volume", "restore", "--upload", "dump.sql", "shop_data")
    assert (result.status, "the one file" in result.err) == (7, True)
    assert not cluster.sent(f"PUT {DATA}/upload")


def test_an_upload_from_a_terminal_is_refused_instead_of_waiting_for_keys(cluster):
    result = cluster.run(*RESTORE, "--upload", "-", "shop_data", terminal=True)
    assert result.status == 2
    assert "not read from a terminal" in result.err


def test_a_restore_under_a_new_name_refuses_an_unknown_backup_and_makes_no_volume(cluster):
    back_up(cluster, {"file": "a"})
    result = cluster.run(*RESTORE, "--as", "other", "--backup", "0" * 8, "shop_data")
    assert result.status == 3, result.err
    assert cluster.world.view.volumes.get("other") is None
