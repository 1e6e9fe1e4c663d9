"""Services get the data that they would get under Compose, or the command stops with choices."""

import os
import random
import re
import shutil
import subprocess
import tarfile
from pathlib import Path
from unittest import mock

import pytest
from swarmlet.cli.compose import as_docker, folders, node_folders
from swarmlet.cli.compose.before_copy import fetch_sources, note_removals
from swarmlet.cli.compose.before_copy import main as before_copy_main
from swarmlet.cli.errors import CliError
from swarmlet.cli.stacks.data_marks import NOTE, has_note, leave_note
from swarmlet.cli.stand_in import AS_DOCKER, REFUSALS, SCRIPT_FOLDER
from swarmlet.client.api import Client
from swarmlet.model.naming import DATA_MARKS
from swarmlet.stack.compose.paths import PathPlan, volume_name

from tests.commands.outages import take_down
from tests.commands.stacks.shop import Shop

STOPPED = 7
TUESDAY = {"table": "tuesday", "log-2": "tuesday"}
MONDAY = {"table": "monday", "log-1": "monday"}
VOLUME = volume_name("shop", "./data")


def mount(*items, folder=".", service="db"):
    text = f"services: {{{service}: {{image: 'db:17', restart: always, volumes: {list(items)}}}}}"
    put(folder, {"compose.yml": text})


def put(folder, files):
    Path(folder).mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        Path(folder, name).write_text(text)


def files_of(folder):
    files = (file for file in Path(folder).iterdir() if file.is_file() and file.stat().st_size)
    return {file.name: file.read_text() for file in files}


def seen(shop, service="shop_db"):
    """The files of the volume that a service mounts."""
    spec = shop.cluster.get(f"/services/{service}")["Spec"]
    [volume] = spec["TaskTemplate"]["ContainerSpec"]["Mounts"]
    return files_of(shop.engine.folder(volume["Source"]))


def follow(shop, refusal, choice, line="compose up -d"):
    """Do what an error advises for a choice, and deploy again."""
    advice = re.search(rf"{choice}[^:]*: ([^;\n]*)", refusal.err)[1]
    for command in re.findall("swarmlet ([^&,]*)", advice):
        shop.run(f"{command} --yes")
    shop.run(f"{line} {advice.partition('deploy with')[2]}")


@pytest.fixture
def install(shop, compose):
    def install(*, down=True):
        shop.engine.shutdown_seconds = (0, 0)
        shop.cluster.env["CI"] = ""
        mount("./data:/d")
        compose("up -d")
        put(shop.engine.folder(VOLUME), TUESDAY)
        if down:
            compose("down")

    return install


def test_a_renamed_project_can_take_its_data_along_and_the_old_name_is_then_refused(
    shop, compose, install
):
    install()
    compose("fetch")
    shop.folder.rename(shop.folder.with_name("store"))
    with shop.unchanged():
        refusal = compose("up -d", STOPPED)
    follow(shop, refusal, "to take the data along")
    assert seen(shop, "store_db") == TUESDAY
    compose("down")
    assert "its data is in store_" in compose("-p shop up -d", STOPPED).err


def test_a_mounted_folder_may_be_renamed_once_its_old_volume_can_be_compared_with_it(
    make_cluster,
):
    cluster = make_cluster(workers=1)
    cluster.world.registry.push("db:17")
    shop = Shop(cluster)
    up = "compose -p shop up -d"
    shop.run("node update --availability=pause n1")
    put("conf", {"settings": "mine"})
    mount("./conf:/conf")
    shop.run(up)
    Path("conf").rename("config")
    mount("./config:/conf")
    take_down(cluster, "n2")
    with shop.unchanged():
        assert "its data is in" in shop.run(up, STOPPED).err
    cluster.machines["n2"].power_on()
    cluster.until(shop.running)
    assert "its data is in" not in shop.run(up).err


def test_staging_and_previews_deploy_beside_production_without_asking_about_its_data(
    shop, compose, install
):
    install(down=False)
    assert VOLUME in compose("-p staging up -d").err
    assert (seen(shop), seen(shop, "staging_db")) == (TUESDAY, {})
    compose("-p staging down")
    shop.run("stack deploy --as-compose -c compose.yml preview")
    compose("down")
    compose("-p renamed up -d", STOPPED)


def test_old_local_files_of_a_project_deployed_by_0_5_do_not_block_a_start(
    shop, compose, install, monkeypatch
):
    with monkeypatch.context() as as_in_0_5:
        as_in_0_5.setattr(PathPlan, "uses_of", lambda *_: ())
        install()
    shutil.rmtree(DATA_MARKS)
    put("data", MONDAY)
    assert "restore ./data" in compose("up -d").err
    compose("stop")
    compose("start")
    compose("fetch", 1)


def test_a_read_only_checkout_with_old_files_in_a_data_folder_deploys_with_a_warning(
    shop, compose, install, monkeypatch
):
    install()
    shutil.rmtree(DATA_MARKS)
    put("data", MONDAY)
    compose("up -d", STOPPED)
    # Modes do not hold root back.
    Path(DATA_MARKS).touch()
    monkeypatch.setattr(os, "access", lambda path, *_, **__: path != str(shop.folder))
    assert "restore ./data" in compose("up -d").err


def test_another_path_to_a_deployed_data_folder_is_refused_with_the_name_of_its_volume(
    shop, compose, install
):
    install()
    mount("../data:/d", folder="deploy")
    mount("../shop/data:/d:ro", folder="../reader")
    mount("../shop/data/part:/d", folder="../part")
    mount("./link:/d", folder="../linked")
    Path("../linked/link").symlink_to(shop.folder / "data")
    shutil.copytree(shop.folder, "../copy")
    mount("./data:/pages", folder="../other/shop", service="wiki")
    for folder in ("deploy", "../reader", "../part", "../linked", "../copy", "../other/shop"):
        assert VOLUME in compose(f"-f {folder}/compose.yml up -d", STOPPED).err
    mount("./a:/a", "./b:/b")
    Path("b").symlink_to("a")
    assert "a link" in compose("up -d", STOPPED).err


def test_a_fresh_clone_deploys_and_is_refused_only_if_a_data_path_was_renamed(
    shop, compose, install
):
    install()
    shop.cluster.env["PATH"] = os.environ["PATH"]
    shutil.rmtree(DATA_MARKS)
    put("data", {"README": "from the repository"})
    subprocess.run("git init -q && git add .", shell=True, check=True)
    assert "restore ./data" in compose("up -d").err
    assert not subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"])
    shutil.rmtree(DATA_MARKS)
    mount("./db:/d")
    follow(shop, compose("up -d", STOPPED), "to take the data along")
    assert seen(shop) == TUESDAY
    mount("./data:/d")
    follow(shop, compose("up -d", STOPPED), "to take the data along")


def test_an_absolute_path_into_the_project_uses_the_same_volume_as_the_relative_one(
    shop, compose, install
):
    install()
    compose("config -o ../rendered.yml")
    compose("-f ../rendered.yml up -d")
    assert seen(shop) == TUESDAY
    mount("/no-such-laptop/shop/data:/d")
    assert "empty folder on a node" in compose("up -d", STOPPED).err


def test_on_a_node_a_new_absolute_path_gets_a_volume_only_under_as_docker(shop, compose):
    mount("${DATA}:/d", folder="lib")
    put("data", {".gitkeep": ""})
    shop.cluster.env["DATA"] = str(shop.folder / "data")
    assert "folders of a node" in compose("-p old -f lib/compose.yml up -d").err
    shop.cluster.env[AS_DOCKER] = "1"
    assert "unchanged" in compose("-p old -f lib/compose.yml up -d").err
    compose("-p shop -f lib/compose.yml up -d")
    put(shop.engine.folder(volume_name("shop", "../data")), TUESDAY)
    shop.run(compose("-p shop -f lib/compose.yml stop").err.rpartition("run: swarmlet ")[2])
    assert files_of("data") == TUESDAY
    compose("fetch data")
    assert files_of("data") == TUESDAY


def test_an_unpacked_backup_replaces_the_data_and_is_never_mixed_into_it(shop, compose, install):
    install()
    put("data", MONDAY)
    assert "--send" not in compose("up -d", STOPPED).err
    compose("fetch", 1)
    follow(shop, compose("up -d --send ./data", STOPPED), "to replace")
    assert seen(shop) == MONDAY


def test_up_advises_no_restore_of_files_that_were_already_uploaded(shop, compose, install):
    install()
    put("data", MONDAY)
    shop.run(f"volume restore --yes --upload data {VOLUME}")
    assert "restore" not in compose("up -d").err


def test_up_refuses_to_mix_an_unpacked_backup_into_the_volume_of_an_uploaded_folder(
    shop, compose, install
):
    put("data", {"settings": "mine"})
    install(down=False)
    assert "--to" in compose("fetch", 1).err
    put("data", MONDAY)
    assert "stop" in compose("restore ./data --yes", 1).err
    compose("down")
    follow(shop, compose("up -d", STOPPED), "to replace")
    assert seen(shop) == MONDAY | {"settings": "mine"}
    compose("down")
    put(shop.engine.folder(VOLUME), TUESDAY)
    put("data", {"settings": "edited"})
    compose("up -d --dry-run")
    put("data", MONDAY)
    assert "another table" in compose("up -d", STOPPED).err


def test_local_files_in_a_data_folder_stop_a_deployment_until_the_user_chooses(
    shop, compose, install
):
    install(down=False)
    put("data", {"local": "one"})
    refusal = compose("restart", STOPPED)
    assert "--send ./data" in refusal.err
    follow(shop, refusal, "to keep")
    put("data", {"local": "second"})
    compose("up -d")
    assert seen(shop) == TUESDAY


def test_a_fetch_copies_the_data_and_up_notices_when_that_copy_is_put_back(shop, compose, install):
    install()
    compose("fetch")
    compose("fetch ./data --to whole.tar")
    shutil.copytree("data", "backup")
    assert files_of("backup") == TUESDAY
    compose("up -d")
    assert Path("data", DATA_MARKS, NOTE).exists()
    put(shop.engine.folder(VOLUME), {"damage": "yes"})
    shutil.copytree("backup", "data", dirs_exist_ok=True)
    follow(shop, compose("up -d", STOPPED), "to replace")
    assert seen(shop) == TUESDAY
    put(shop.engine.folder(VOLUME), {"damage": "yes"})
    compose("fetch")
    compose("restore data --from whole.tar --yes")
    compose("fetch")
    assert files_of("data") == TUESDAY


def test_an_empty_data_folder_cannot_be_restored_and_up_notices_its_removal(shop, compose, install):
    put("data", {})
    install()
    assert not Path("data", DATA_MARKS, NOTE).stat().st_mode & 0o444
    compose("create", env={"CI": "true"})
    assert Path("data", DATA_MARKS, NOTE).stat().st_mode & 0o444
    with tarfile.open("empty.tar", "w") as archive:
        archive.add("data")
    assert "has no data" in compose("restore data --from empty.tar --yes", 8).err
    put("data", {".gitkeep": ""})
    assert "has no files here" in compose("restore data --yes", 1).err
    assert "is empty" in compose("restore data --from= --yes", 2).err
    shutil.rmtree("data")
    compose("up -d", STOPPED)
    put("data", {})
    follow(shop, compose("up -d", STOPPED), "to start anew")
    assert seen(shop) == {}


def test_up_stops_if_a_large_read_only_folder_was_edited_locally(shop, compose):
    mount("./site:/site:ro")
    put("site", {"photo": random.Random(1).randbytes(600_000).hex(), "page": "one"})
    compose("restore ./site --yes")
    compose("up -d")
    shutil.rmtree(DATA_MARKS)
    assert "restore" not in compose("up -d").err
    put("site", {"page": "two"})
    refusal = compose("up -d", STOPPED)
    assert "--send" not in refusal.err
    follow(shop, refusal, "to replace")
    assert seen(shop)["page"] == "two"


def test_a_fetch_that_fails_halfway_leaves_the_earlier_copy(shop, compose, install, monkeypatch):
    install()
    compose("fetch")
    put(shop.engine.folder(VOLUME), MONDAY)
    export = folders.export
    rename = Path.rename

    def broken_at_the_end(*args):
        yield from export(*args)
        raise CliError("a file could not be read")

    def refusing(source, target):
        if source.name == "log-1":
            raise PermissionError
        return rename(source, target)

    for fault in ((folders, "export", broken_at_the_end), (Path, "rename", refusing)):
        with monkeypatch.context() as patch:
            patch.setattr(*fault)
            compose("fetch", 1)
        assert files_of("data") == TUESDAY


def test_fetch_overwrites_neither_an_existing_archive_nor_files_written_meanwhile(
    compose, install, monkeypatch
):
    install()
    put(".", {"old.tar": "an earlier backup"})
    compose("fetch ./data --to old.tar", 2)
    export = folders.export
    monkeypatch.setattr(folders, "export", lambda *args: put("data", MONDAY) or export(*args))
    assert "meanwhile" in compose("fetch", 1).err
    assert files_of("data") == MONDAY


def test_fetch_does_not_follow_a_symlink_in_fetched_data_out_of_the_project(shop, compose):
    mount("./data:/d", "./data/inner:/i")
    compose("up -d --no-send ./data/inner")
    put("../home", {})
    put(shop.engine.folder(volume_name("shop", "./data/inner")), TUESDAY)
    link = shop.engine.folder(VOLUME) / "inner"
    shutil.rmtree(link, ignore_errors=True)
    link.symlink_to("../../home")
    assert "behind a link" in compose("fetch", 1).err
    assert "outside of the project" in compose("fetch", 1).err
    assert files_of("../home") == {}


def test_the_notice_file_of_a_data_folder_is_not_written_through_a_symlink(tmp_path):
    put(tmp_path / "elsewhere", {})
    (tmp_path / DATA_MARKS).symlink_to("elsewhere")
    leave_note(tmp_path, is_readable=True)
    assert files_of(tmp_path / "elsewhere") == {}


def test_a_script_that_unpacks_a_backup_only_here_does_not_succeed(shop, install, monkeypatch):
    install(down=False)
    monkeypatch.setattr(Client, "connection_after", mock.MagicMock())
    monkeypatch.setattr(as_docker.script_relay, "serve", mock.Mock())
    monkeypatch.setattr(as_docker, "_run", lambda *_: put("data", MONDAY) or 0)
    failure = shop.run("as-docker ./restore.sh", 1)
    monkeypatch.setattr(as_docker, "_run", lambda *_: 0)
    shop.run("as-docker ./other.sh")
    follow(shop, failure, "to replace")
    assert seen(shop) == MONDAY


def test_up_advises_a_restore_for_files_put_into_a_mounted_subfolder_of_a_data_folder(
    shop, compose, install
):
    install()
    mount("./data/db:/d/db")
    put("data/db", MONDAY)
    follow(shop, compose("up -d"), "to replace")
    assert files_of(shop.engine.folder(VOLUME) / "db") == MONDAY
    assert "restore" not in compose("up -d").err


def before_copy(shop, *paths):
    cluster = shop.cluster.get("/info")["Swarm"]["Cluster"]["ID"]
    return fetch_sources(cluster, paths, lambda words: shop.cluster.run(*words).status)


def test_the_data_is_fetched_again_before_each_copy_that_a_script_makes(shop, install):
    install()
    for source in ("data/table", ".", "..", "data"):
        put(shop.engine.folder(VOLUME), {"table": source})
        assert before_copy(shop, source) == ""
        assert files_of("data") == TUESDAY | {"table": source}


def test_data_folders_are_fetched_before_a_script_copies_the_parent_of_their_project(
    shop, install, monkeypatch
):
    install()
    monkeypatch.chdir("..")
    assert before_copy(shop, ".") == ""
    assert files_of("shop/data") == TUESDAY


def test_the_notice_file_in_a_parent_folder_is_removed_once_all_its_data_is_fetched(shop, compose):
    Path("volumes").mkdir()
    mount("./volumes/db:/d", "./volumes/files:/f")
    compose("up -d")
    assert before_copy(shop, "volumes/db/table") == ""
    assert has_note("volumes")
    assert before_copy(shop, "volumes", "compose.yml") == ""
    assert not has_note("volumes")


@pytest.mark.parametrize("removed", ["./data", "data/*"])
def test_up_asks_what_to_do_after_a_script_has_removed_a_data_folder_that_was_never_fetched(
    shop, compose, install, removed
):
    install()
    cluster = shop.cluster.get("/info")["Swarm"]["Cluster"]["ID"]
    note_removals(cluster, ["data/lock", "database", ""])
    compose("create")
    note_removals(cluster, [removed])
    follow(shop, compose("up -d", STOPPED), "to start anew")
    assert seen(shop) == {}


def test_a_script_may_copy_a_removed_projects_folder_once_its_marker_files_are_deleted(
    shop, install
):
    install()
    shop.run("stack rm --volumes --yes shop")
    shutil.rmtree(before_copy(shop, ".").partition("gone, remove ")[2])
    assert before_copy(shop, ".") == ""


def test_a_script_run_from_a_parent_folder_fails_if_it_unpacks_a_backup_only_locally(
    shop, install, monkeypatch
):
    install(down=False)
    monkeypatch.chdir("..")
    monkeypatch.setattr(Client, "connection_after", mock.MagicMock())
    monkeypatch.setattr(as_docker.script_relay, "serve", mock.Mock())
    monkeypatch.setattr(as_docker, "_run", lambda *_: put("shop/data", MONDAY) or 0)
    failure = shop.run("as-docker ./restore.sh", 1)
    shop.run(re.search("its files: swarmlet (.*)", failure.err)[1] + " --yes")
    assert seen(shop) == MONDAY


@pytest.fixture
def photos(shop, compose, monkeypatch):
    """A node's folder that a service writes to. Scripts run on a laptop."""
    folder = shop.folder.parent / "srv" / "my-app" / ".photos"
    mount(f"{folder}:/photos")
    compose("up -d")
    monkeypatch.setattr(Client, "connection_after", mock.MagicMock())
    monkeypatch.setattr(as_docker.script_relay, "serve", mock.Mock())
    monkeypatch.setattr(node_folders, "_own_node", lambda _: "")
    return folder


@pytest.fixture
def script(shop, monkeypatch):
    """Runs a script whose steps are functions, or the lines of copies. Returns its errors."""

    def run_script(*steps, status=1):
        def run(_command, environment):
            shared = environment["PATH"].partition(os.pathsep)[0]
            with mock.patch.dict(shop.cluster.env, {SCRIPT_FOLDER: shared}):
                for step in steps:
                    if isinstance(step, str):
                        before_copy_main("", f"{shared}/{REFUSALS}", *step.split())
                    else:
                        step()
            return 0

        monkeypatch.setattr(as_docker, "_run", run)
        return shop.run("as-docker ./script.sh", status).err

    return run_script


def test_a_script_on_a_laptop_does_not_search_its_own_copy_of_a_nodes_folder(photos, script):
    script(f"find {photos.parent} -name x", "find . -type f", status=0)
    assert "fetch it with swarmlet cp" in script(f"find {photos} -type f")
    assert "remove it there" in script(f"find {photos}/old -delete")
    Path("list").write_text(f"compose.yml\n{photos}\n")
    assert "fetch it with swarmlet cp" in script("tar cf x.tar -T list")


def test_a_script_on_a_laptop_neither_archives_nor_restores_a_nodes_folder(photos, script):
    script(lambda: put(photos, {}), "tar cf x.tar compose.yml", "rm -r build", status=0)
    Path("link").symlink_to(photos)
    for source in (photos, "link/"):
        assert "swarmlet cp shop_db:/photos FOLDER" in script(f"tar cf x.tar {source}")
    assert "is on node n1, and not on this machine; remove it there" in script(f"rm -r {photos}/*")
    assert "do not get its changes here" in script(lambda: put(photos, MONDAY))


@pytest.mark.parametrize("has_data", [True, False])
def test_a_script_on_a_node_archives_only_the_folders_of_that_node(
    shop, photos, script, monkeypatch, has_data
):
    holder = shop.cluster.get("/info")["Swarm"]["NodeID"]
    monkeypatch.setattr(node_folders, "_own_node", lambda _: holder if has_data else "another")
    said = script(f"tar cf x.tar {photos}", status=0 if has_data else 1)
    assert ("is on node n1" in said) != has_data


def test_a_script_cannot_archive_a_nodes_folder_locally_even_after_down(
    compose, photos, script, monkeypatch
):
    compose("down")
    refusal = f"the data of {photos} is on node n1"
    for source in (photos / "table", photos, photos.parent, photos.parent.parent):
        assert refusal in script(f"tar cf x.tar {source}")
    script(f"tar cf x.tar compose.yml {photos.parent.parent}/my", status=0)
    assert "do not get its changes here" in script(lambda: put(photos, MONDAY))
    assert refusal in script(lambda: monkeypatch.chdir(photos), "tar cf x.tar .")


@pytest.mark.parametrize("restores", [True, False])
def test_a_script_cannot_archive_a_nodes_folder_that_its_own_up_has_just_mounted(
    shop, compose, photos, script, restores
):
    videos = photos.with_name("videos")
    backup = shop.folder.parent / "backup"
    put(backup if restores else videos, MONDAY)
    mount(f"{videos}:/videos")
    compose("down")
    steps = [lambda: backup.rename(videos)] if restores else []
    videos.parent.mkdir(parents=True, exist_ok=True)
    said = script(*steps, lambda: compose("up -d"), f"tar cf x.tar {videos}")
    assert "while its service runs, fetch it with swarmlet cp shop_db:/videos FOLDER" in said
    assert ("do not get its changes here" in said) == restores


def test_a_copy_is_refused_if_a_wildcard_has_missed_files_or_the_fetch_fails(shop, install):
    install()
    assert "run the script again" in before_copy(shop, "compose.yml")
    assert before_copy(shop, "compose.yml", "data") == ""
    put("data", MONDAY)
    assert "could not be fetched" in before_copy(shop, "data")


def test_a_copy_from_the_backup_of_a_project_fetches_nothing_into_that_backup(shop, install):
    install()
    shutil.copytree(DATA_MARKS, Path("../backup", DATA_MARKS), ignore=shutil.ignore_patterns(NOTE))
    assert before_copy(shop, "../backup/data") == ""
    assert not Path("../backup/data").exists()


@pytest.mark.parametrize(
    ("line", "is_noted"),
    [("down -v", True), ("run --rm -v ./data:/x db ls", True), ("exec nobody ls", False)],
)
def test_a_refused_compose_command_is_recorded_so_that_as_docker_can_report_it(
    shop, compose, tmp_path, line, is_noted
):
    mount("./data:/d", "/cache")
    compose("up -d")
    compose(line, 1, env={AS_DOCKER: "1", SCRIPT_FOLDER: str(tmp_path)})
    assert (tmp_path / REFUSALS).exists() == is_noted


def test_an_interrupted_restore_says_that_it_goes_on(cluster, install):
    install()
    put("data", MONDAY)

    def interrupt(command, request):
        if "/requests/" in request.path:
            command.interrupt()

    result = cluster.run("compose", "restore", "./data", "--yes", on_request=interrupt)
    assert (result.status, f"swarmlet volume cancel {VOLUME}" in result.err) == (130, True)
