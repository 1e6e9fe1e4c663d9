"""Services start on the cluster's data, whatever lies in the project's folder on this machine."""

import json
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
from swarmlet.cli.compose.before_copy import fetch_sources
from swarmlet.cli.compose.before_copy import main as before_copy_main
from swarmlet.cli.errors import CliError
from swarmlet.cli.stacks.data_marks import NOTE, has_note, leave_note
from swarmlet.cli.stand_in import AS_DOCKER, REFUSALS, SCRIPT_FOLDER
from swarmlet.client.api import Client
from swarmlet.features.problems import loose_journals
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.naming import DATA_MARKS
from swarmlet.stack.compose import host_folders
from swarmlet.stack.compose.paths import PathPlan, volume_name
from swarmlet.state.stacks import removed_services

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
    folder = shop.engine.folder(volume["Source"]) / volume["VolumeOptions"].get("Subpath", "")
    return files_of(folder if folder.is_dir() else folder.parent)


def follow(shop, refusal, choice, line="compose up -d"):
    """Do what an error advises for a choice, and deploy again."""
    advice = re.search(rf"{choice}[^:]*: ([^;\n]*)", refusal.err)[1]
    for command in re.findall("swarmlet ([^&,]*)", advice):
        shop.run(f"{command} --yes" if choice == "to replace" else command)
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


@pytest.fixture
def pipeline(shop, monkeypatch):
    """A client that may only deploy. On the simulated socket it would take itself for an admin."""
    shop.run("client create ci --role deployer --stack shop --deploy-only --out ../certs")
    monkeypatch.setattr("swarmlet.cli.common.limited_access.TlsAddress", object)
    return Caller(role=ClientRole.DEPLOYER, name="ci", stacks=("shop",), deploy_only=True)


def lines_about(result, word):
    return [line for line in result.err.splitlines() if word in line]


def clone(shop, monkeypatch, name):
    """Go to a fresh clone of the project, which has only its Compose file."""
    folder = shop.folder.parent / name / "shop"
    put(folder, {"compose.yml": shop.file.read_text()})
    monkeypatch.chdir(folder)


# --- what lies on this machine never stops a deployment -----------------------------------------


@pytest.mark.parametrize(
    ("before", "line"), [("down", "up -d"), ("stop", "start"), ("ps", "restart"), ("ps", "up -d")]
)
def test_a_colleague_with_files_of_local_runs_starts_the_service_on_the_clusters_data(
    shop, compose, install, monkeypatch, before, line
):
    install(down=False)
    clone(shop, monkeypatch, "colleague")
    put("data", MONDAY)
    compose(before)
    result = compose(line)
    assert (shop.running(), seen(shop)) == (["db"], TUESDAY)
    [said] = lines_about(result, "./data")
    assert said.startswith("./data: the files here are not sent")
    assert "warning" not in result.err


def test_fresh_clones_and_git_clean_keep_the_data_and_hear_nothing_about_it(
    shop, compose, install, monkeypatch
):
    install(down=False)
    shutil.rmtree(DATA_MARKS)
    results = [compose("up -d")]
    for name in ("first", "second"):
        clone(shop, monkeypatch, name)
        results.append(compose("up -d"))
    assert seen(shop) == TUESDAY
    assert [lines_about(result, "data") for result in results] == [[], [], []]


def test_release_folders_that_link_to_one_data_folder_all_get_its_data(
    shop, compose, install, monkeypatch
):
    install(down=False)
    put(shop.folder.parent / "shared", {})
    for release in ("1", "2"):
        clone(shop, monkeypatch, release)
        Path("data").symlink_to("../../shared")
        assert lines_about(compose("up -d --force-recreate"), "data") == []
        assert seen(shop) == TUESDAY


def test_a_project_with_a_name_keeps_its_data_when_its_folder_is_moved(shop, compose, install):
    install()
    shop.write(f"name: shop\n{shop.file.read_text()}")
    shop.folder.rename(shop.folder.with_name("store"))
    assert "warning" not in compose("up -d").err
    assert seen(shop) == TUESDAY


def test_a_removed_data_folder_keeps_its_data_and_the_plan_says_how_to_start_anew(
    shop, compose, install
):
    put("data", {})
    install()
    assert lines_about(compose("up -d"), "./data") == []
    compose("down")
    shutil.rmtree("data")
    result = compose("up -d")
    assert seen(shop) == TUESDAY
    follow(shop, result, "to start anew")
    assert seen(shop) == {}


def test_a_renamed_project_starts_empty_says_so_and_finds_its_data_under_the_old_name(
    shop, compose, install
):
    install()
    put(".", {".env": "COMPOSE_PROJECT_NAME=store"})
    [said] = lines_about(compose("up -d"), "./data")
    assert f"{volume_name('store', './data')}, starts empty" in said
    assert seen(shop, "store_db") == {}
    compose("-p shop up -d")
    assert seen(shop) == TUESDAY


def test_a_renamed_project_can_take_its_data_along(shop, compose, install):
    install()
    shop.folder.rename(shop.folder.with_name("store"))
    shop.run(f"volume restore --yes --from {VOLUME} {volume_name('store', './data')}")
    assert "starts empty" not in compose("up -d").err
    assert seen(shop, "store_db") == TUESDAY
    put(shop.engine.folder(volume_name("store", "./data")), MONDAY)
    assert before_copy(shop, "data") == ""
    assert files_of("data") == TUESDAY | MONDAY


def test_previews_get_data_of_their_own_and_hear_nothing_of_other_projects(shop, compose, install):
    install(down=False)
    for name in ("blue", "green"):
        said = compose(f"-p {name} up -d").err
        assert seen(shop, f"{name}_db") == {}
        assert not re.search("warning|shop_data|left behind", said)
        compose(f"-p {name} down")
    assert seen(shop) == TUESDAY


def test_another_application_under_the_same_name_is_told_whose_data_it_gets(shop, compose, install):
    install()
    mount("./data:/pages", service="wiki")
    assert f"./data has the data of db:/d, in {VOLUME}" in compose("up -d").err


def test_two_paths_that_are_one_by_a_link_here_get_two_volumes_and_a_line(compose):
    mount("./a:/a", "./b:/b")
    Path("b").symlink_to("a")
    assert len(lines_about(compose("up -d"), "by a link")) == 1
    assert lines_about(compose("up -d"), "by a link") == []


def test_a_build_with_hashed_file_names_gets_one_line_and_no_warning(compose):
    mount("./dist:/www:ro")
    put("dist", {"app.1.js": "one"})
    compose("up -d")
    Path("dist/app.1.js").rename("dist/app.2.js")
    result = compose("up -d")
    assert len(lines_about(result, "app.1.js")) == 1
    assert "warning" not in result.err


def test_the_marks_of_0_6_are_neither_sent_nor_taken_for_files(shop, compose):
    mount("./conf:/conf")
    put("conf", {"settings": "mine"})
    put(Path("conf", DATA_MARKS), {"shop_x.cluster.json": "{}", NOTE: "note"})
    compose("up -d")
    sent = shop.engine.folder(volume_name("shop", "./conf"))
    assert [file.name for file in sent.iterdir()] == ["settings"]


# --- volumes that are left behind ---------------------------------------------------------------


def name_volume(name, service="db"):
    mount(f"{name}:/d", service=service)
    with Path("compose.yml").open("a") as file:
        file.write(f"\nvolumes: {{{name}: {{}}}}")


@pytest.mark.parametrize(("before", "service"), [("ps", "db"), ("down", "db"), ("ps", "store")])
def test_a_renamed_named_volume_starts_empty_and_one_line_names_the_old_one(
    shop, compose, before, service
):
    name_volume("rows")
    assert lines_about(compose("up -d"), "left behind") == []
    put(shop.engine.folder("shop_rows"), TUESDAY)
    compose(before)
    name_volume("tables", service)
    assert len(lines_about(compose("up -d --remove-orphans"), "shop_rows")) == 1
    assert seen(shop, f"shop_{service}") == {}
    assert files_of(shop.engine.folder("shop_rows")) == TUESDAY
    compose("down")
    assert lines_about(compose("up -d"), "shop_rows") == []


def test_a_new_service_with_a_new_folder_may_replace_another_at_the_same_target(
    shop, compose, install
):
    install()
    mount("./files:/d", service="storage")
    assert len(lines_about(compose("up -d"), VOLUME)) == 1
    assert seen(shop, "shop_storage") == {}


# --- a service never starts on an empty folder in place of its data -----------------------------


@pytest.mark.parametrize(("path", "value"), [("${DATA}/data", "."), ("./${DATA}db", "my")])
def test_a_stop_for_a_path_names_the_unset_variable_that_has_changed_it(shop, compose, path, value):
    mount(f"{path}:/d")
    compose("up -d", env={"DATA": value})
    [volume] = shop.engine.volumes
    put(shop.engine.folder(volume), TUESDAY)
    assert len(lines_about(compose("up -d", STOPPED), "the variable DATA is not set")) == 1


@pytest.mark.parametrize("files", [{}, MONDAY])
def test_a_renamed_data_folder_is_refused_in_any_clone_until_its_data_is_taken_along(
    shop, compose, install, monkeypatch, files
):
    install()
    clone(shop, monkeypatch, "pipeline")
    mount("./db:/d")
    put("db", files)
    with shop.unchanged():
        refusal = compose("up -d --yes", STOPPED)
    follow(shop, refusal, "to take the data along")
    assert seen(shop) == TUESDAY


@pytest.mark.parametrize("before", ["ps", "down"])
def test_the_revert_of_a_rename_returns_to_the_data_and_names_what_it_leaves(
    shop, compose, install, before
):
    install(down=False)
    mount("./db:/d")
    follow(shop, compose("up -d", STOPPED), "to go on without")
    assert seen(shop) == {}
    put(shop.engine.folder(volume_name("shop", "./db")), MONDAY)
    compose(before)
    mount("./data:/d")
    assert len(lines_about(compose("up -d"), volume_name("shop", "./db"))) == 1
    assert seen(shop) == TUESDAY


@pytest.mark.parametrize("before", ["ps", "down"])
def test_a_part_of_a_data_folder_does_not_start_empty_in_place_of_the_whole(
    shop, compose, install, before
):
    install(down=False)
    compose(before)
    mount("./data/pg:/d")
    with shop.unchanged():
        advice = compose("up -d", STOPPED).err.partition("to take the data along")[2]
    down, fetch, restore = re.findall("swarmlet (.*?)(?: &&|,| and )", advice)
    shop.run(down)
    shop.run(fetch)
    assert "move the data from NEW to NEW/pg" in advice
    Path("NEW").rename("pg")
    Path("NEW").mkdir()
    Path("pg").rename("NEW/pg")
    shop.run(restore)
    compose("up -d")
    assert seen(shop) == TUESDAY


def test_a_part_may_start_empty_on_request_and_its_data_can_move_to_a_folder_of_its_own(
    shop, compose, install
):
    install(down=False)
    mount("./data/pg:/d")
    follow(shop, compose("up -d", STOPPED), "to go on without")
    assert seen(shop) == {}
    compose("down")
    compose("up -d")
    put(shop.engine.folder(VOLUME) / "pg", MONDAY)
    mount("./pg:/d")
    refusal = compose("up -d", STOPPED)
    assert "as ./data/pg" in refusal.err
    follow(shop, refusal, "to take the data along")
    assert seen(shop) == MONDAY


@pytest.mark.parametrize("release", ["0.6", "0.7"])
def test_a_pipeline_starts_the_parts_of_a_data_folder_again_after_down(
    compose, pipeline, monkeypatch, release
):
    mount("./data:/d", "./data/logs:/logs")
    with monkeypatch.context() as older:
        compose("up -d")
        if release == "0.6":
            older.setattr(removed_services, "record_removal", lambda *_: None)
        compose("down")
    compose("up -d", caller=pipeline)


@pytest.mark.parametrize("path", ["./db", "./data/pg"])
def test_a_pipeline_is_not_told_to_take_its_site_down_for_a_copy_that_it_may_not_make(
    compose, install, pipeline, path
):
    install(down=False)
    mount(f"{path}:/d")
    advice = compose("up -d", STOPPED, caller=pipeline).err
    assert "let an admin" in advice
    assert " down" not in advice


def test_a_path_that_a_named_volume_has_replaced_is_not_taken_for_the_services_data(
    compose, install
):
    install(down=False)
    name_volume("rows")
    compose("up -d")
    mount("./new:/d")
    result = compose("up -d")
    assert (len(lines_about(result, "shop_rows")), lines_about(result, VOLUME)) == (1, [])


def test_a_down_does_not_bring_back_the_path_that_a_named_volume_has_replaced(compose, install):
    install(down=False)
    name_volume("rows")
    compose("up -d")
    compose("down")
    mount("./new:/d")
    [line] = lines_about(compose("up -d"), "shop_rows")
    assert "/d changes from volume shop_rows" in line


@pytest.mark.parametrize(
    ("before", "path"),
    [
        ("compose ps", "./other"),
        ("compose down", "./db"),
        ("compose down db", "./data/pg"),
        ("service rm shop_db", "./other"),
        ("stack rm --yes shop", "./other"),
    ],
)
def test_after_a_rollback_the_data_is_where_the_service_has_last_had_it(
    shop, compose, install, before, path
):
    install(down=False)
    mount("./db:/d")
    compose("up -d --no-send ./db")
    compose("rollback")
    shop.run(before)
    mount(f"{path}:/d")
    assert f"its data is in {VOLUME}" in compose("up -d", STOPPED).err


def test_after_a_rollback_and_a_down_the_abandoned_folder_does_not_pass_for_the_data(
    shop, compose, install, pipeline
):
    install(down=False)
    abandoned = volume_name("shop", "./db")
    mount("./db:/d")
    compose("up -d --no-send ./db")
    put(shop.engine.folder(abandoned), MONDAY)
    compose("rollback")
    compose("down")
    compose("fetch")
    assert (files_of("data"), list(Path().glob("db/table"))) == (TUESDAY, [])
    mount("./third:/d")
    assert f"its data is in {VOLUME}" in compose("up -d", STOPPED, caller=pipeline).err
    mount("./db:/d")
    [line] = lines_about(compose("up -d"), VOLUME)
    assert f"/d changes from volume {VOLUME} to volume {abandoned}" in line


def test_a_named_volume_that_a_rollback_has_brought_back_is_named_after_a_down(compose):
    name_volume("rows")
    compose("up -d")
    mount("./data:/d")
    compose("up -d")
    compose("rollback")
    compose("down")
    assert len(lines_about(compose("up -d"), "shop_rows")) == 1


def test_a_volume_that_down_has_removed_is_not_said_to_be_left_behind(compose):
    name_volume("rows")
    compose("up -d")
    compose("down -v --yes")
    name_volume("tables")
    assert lines_about(compose("up -d"), "shop_rows") == []


@pytest.mark.parametrize(
    ("before", "service", "target"),
    [("ps", "pg", "/d"), ("down", "pg", "/d"), ("down", "db", "/e")],
)
def test_a_part_of_a_data_folder_under_another_name_or_target_says_that_the_rest_is_left(
    compose, install, before, service, target
):
    install(down=False)
    compose(before)
    mount(f"./data/pg:{target}", service=service)
    [line] = lines_about(compose("up -d --remove-orphans"), "left behind")
    assert VOLUME in line
    assert re.search("(except|only) pg", line)
    compose("down")
    assert lines_about(compose("up -d"), "left behind") == []


def test_the_name_of_a_renamed_service_is_free_for_one_with_other_data(shop, compose, install):
    install(down=False)
    mount("./data:/d", service="pg")
    compose("up -d --remove-orphans")
    two_services("./new:/d", pg=["./data:/d"])
    assert lines_about(compose("up -d"), VOLUME) == []
    assert (seen(shop), seen(shop, "shop_pg")) == ({}, TUESDAY)


def test_a_pruned_service_is_named_once_and_does_not_come_back_on_an_empty_folder(compose, install):
    install(down=False)
    mount(service="web")
    assert len(lines_about(compose("up -d --remove-orphans"), "left behind")) == 1
    compose("down")
    assert lines_about(compose("up -d"), "left behind") == []
    two_services("./db:/d", web=[])
    assert f"its data is in {VOLUME}" in compose("up -d", STOPPED).err


@pytest.mark.parametrize("before", ["ps", "down"])
def test_data_that_gets_another_target_is_not_said_to_be_lost(compose, install, before):
    install(down=False)
    compose(before)
    mount("./data:/d/pg")
    result = compose("up -d")
    [line] = lines_about(result, "/d changes")
    assert line.endswith("its data is now at /d/pg")
    assert not re.search("has the data of|left behind", result.err)


def test_a_data_folder_of_a_service_that_0_6_has_removed_cannot_be_renamed_unnoticed(
    compose, install, monkeypatch
):
    monkeypatch.setattr(removed_services, "record_removal", lambda *_: None)
    install()
    mount("./db:/d")
    assert f"its data is in {VOLUME}" in compose("up -d", STOPPED).err


def two_services(item, **others):
    mounts = {"db": [item], **others}
    services = {name: {"image": "db:17", "volumes": mounts[name]} for name in mounts}
    put(".", {"compose.yml": json.dumps({"services": services})})


@pytest.mark.parametrize(
    "lines",
    [("stop", "start"), ("restart",), ("up -d web", "restart web"), ("up -d --no-recreate",)],
)
def test_no_command_is_refused_for_a_mount_that_it_does_not_change(shop, compose, one_offs, lines):
    two_services("./data:/d", web=[])
    compose("up -d")
    put(shop.engine.folder(VOLUME), TUESDAY)
    two_services("./db:/d", web=[])
    for line in lines:
        assert lines_about(compose(line), "./db") == []
    assert (shop.running(), seen(shop)) == (["db", "web"], TUESDAY)
    compose("up -d", STOPPED)
    compose("run db", STOPPED)
    compose("run web", 7)
    assert len(one_offs()) == 1


def test_a_command_is_not_refused_for_the_files_of_a_mount_that_it_does_not_deploy(compose):
    put("conf", {"settings": "mine"})
    two_services("./conf:/conf:ro", web=[])
    compose("up -d")
    compose("down db")
    shutil.rmtree("conf")
    put("site", {"photo": random.Random(1).randbytes(600_000).hex()})
    two_services("./conf:/conf:ro", web=[], proxy=["./site:/site:ro"])
    compose("up -d web")
    compose("restart web")
    assert "has no files here" in compose("up -d db", 8).err
    assert "into the image" in compose("up -d proxy", 8).err


@pytest.mark.parametrize("target", ["/e", "/d/data"])
def test_a_new_folder_at_another_target_starts_empty_with_one_line(compose, install, target):
    install(down=False)
    mount(f"./db:{target}")
    assert len(lines_about(compose("up -d"), VOLUME)) == 1


def test_a_folder_without_data_may_be_renamed_but_not_return_once_the_new_one_has_some(
    shop, compose
):
    mount("./data:/d")
    compose("up -d")
    mount("./db:/d")
    compose("up -d")
    put(shop.engine.folder(volume_name("shop", "./db")), TUESDAY)
    mount("./data:/d")
    assert "its data is in" in compose("up -d", STOPPED).err


@pytest.mark.parametrize(("written", "status"), [({}, 0), (TUESDAY, STOPPED)])
def test_a_folder_of_settings_may_be_renamed_and_edited_unless_a_service_keeps_data_in_it(
    shop, compose, written, status
):
    put("conf", {"settings": "mine", "old": "unused"})
    mount("./conf:/conf")
    compose("up -d")
    put(shop.engine.folder(volume_name("shop", "./conf")), written)
    put("config", {"settings": "edited"})
    mount("./config:/conf")
    compose("up -d", status)
    assert seen(shop)["settings"] == ("mine" if written else "edited")


def test_a_pipeline_that_may_not_read_volumes_can_rename_settings_but_no_data_folder(
    compose, pipeline
):
    put("conf", {"settings": "mine"})
    mount("./conf:/conf", "./data:/d")
    compose("up -d", caller=pipeline)
    Path("conf").rename("config")
    mount("./config:/conf", "./data:/d")
    compose("up -d", caller=pipeline)
    mount("./config:/conf", "./db:/d")
    compose("up -d", STOPPED, caller=pipeline)


def test_an_update_warns_once_of_a_journal_beside_a_mounted_file(shop, compose, monkeypatch):
    monkeypatch.setattr(loose_journals, "has_file", lambda _, path: path == "/db/app.db-wal")
    create = shop.engine._create

    def create_with_file(name, body):
        answer = create(name, body)
        file = {"Name": "", "Destination": "/db/app.db", "RW": True}
        shop.engine.containers[answer["Id"]]["Mounts"].append(file)
        return answer

    monkeypatch.setattr(shop.engine, "_create", create_with_file)
    mount("/srv/app.db:/db/app.db")
    compose("up -d")
    assert len(lines_about(compose("up -d --force-recreate"), "its journal")) == 1


def test_an_empty_file_that_a_service_has_filled_cannot_be_renamed_unnoticed(shop, compose):
    put(".", {"acme.json": "", "keys.json": ""})
    mount("./acme.json:/acme.json")
    compose("up -d")
    put(shop.engine.folder(volume_name("shop", "./acme.json")), {"acme.json": "keys"})
    mount("./keys.json:/acme.json")
    assert "fetch ./acme.json --to" in compose("up -d", STOPPED).err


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


def test_a_renamed_data_folder_of_a_project_deployed_by_0_5_is_refused(
    compose, install, monkeypatch
):
    with monkeypatch.context() as as_in_0_5:
        as_in_0_5.setattr(PathPlan, "uses_of", lambda *_: ())
        install(down=False)
    mount("./db:/d")
    assert VOLUME in compose("up -d", STOPPED).err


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


# --- fetch and restore --------------------------------------------------------------------------


def test_an_unpacked_backup_replaces_the_data_and_is_never_mixed_into_it(shop, compose, install):
    install()
    put("data", MONDAY)
    compose("up -d")
    assert seen(shop) == TUESDAY
    compose("fetch", 1)
    follow(shop, compose("up -d --send ./data", STOPPED), "to replace")
    assert seen(shop) == MONDAY


def test_up_advises_no_restore_of_files_that_were_already_uploaded(shop, compose, install):
    install()
    put("data", MONDAY)
    shop.run(f"volume restore --yes --upload data {VOLUME}")
    assert "restore" not in compose("up -d").err


def test_an_unpacked_backup_is_not_mixed_into_the_volume_of_a_sent_folder(shop, compose, install):
    put("data", {"settings": "mine"})
    install(down=False)
    assert "--to" in compose("fetch", 1).err
    put("data", MONDAY)
    assert "stop" in compose("restore ./data --yes", 1).err
    assert "none of its files is sent" in compose("up -d --send ./data").err
    compose("down")
    result = compose("up -d")
    assert len(lines_about(result, "./data")) == 1
    assert (shop.running(), seen(shop)) == (["db"], TUESDAY | {"settings": "mine"})
    compose("down")
    follow(shop, result, "to replace")
    assert seen(shop) == MONDAY | {"settings": "mine"}


def test_up_says_that_a_restored_file_does_not_replace_one_that_the_service_has_changed(
    shop, compose, install
):
    put("data", {"table": "first"})
    install()
    put("data", {"table": "monday"})
    assert "table is not sent if a service has changed it" in compose("up -d").err
    assert seen(shop) == TUESDAY


def test_files_that_git_tracks_are_sent_although_the_service_has_generated_one_of_them(
    shop, compose, install
):
    put("data", {"settings": "mine"})
    install()
    shop.cluster.env["PATH"] = os.environ["PATH"]
    put("data", {"settings": "edited", "table": "from the repository"})
    subprocess.run("git init -q && git add .", shell=True, check=True)
    compose("up -d")
    assert seen(shop) == TUESDAY | {"settings": "edited"}
    assert not subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"])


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
    follow(shop, compose("up -d"), "to replace")
    assert seen(shop) == TUESDAY
    put(shop.engine.folder(VOLUME), {"damage": "yes"})
    compose("fetch")
    compose("restore data --from whole.tar --yes")
    compose("fetch")
    assert files_of("data") == TUESDAY


def test_an_empty_data_folder_has_a_note_and_cannot_be_restored(compose, install):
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


def test_up_says_that_the_edits_of_a_large_read_only_folder_are_not_sent(shop, compose):
    mount("./site:/site:ro")
    put("site", {"photo": random.Random(1).randbytes(600_000).hex(), "page": "one"})
    compose("restore ./site --yes")
    compose("up -d")
    shutil.rmtree(DATA_MARKS)
    assert "restore" not in compose("up -d").err
    put("site", {"page": "two"})
    follow(shop, compose("up -d"), "to replace")
    assert seen(shop)["page"] == "two"


def test_a_pipeline_is_told_to_put_a_large_folder_into_the_image(compose, pipeline):
    mount("./site:/site:ro")
    put("site", {"photo": random.Random(1).randbytes(600_000).hex()})
    advice = compose("up -d", 8, caller=pipeline).err
    assert advice.index("into the image") < advice.index("let an admin")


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


@pytest.mark.parametrize("removed", ["./data", "data/*"])
def test_a_script_that_removes_a_data_folder_to_start_anew_does_not_succeed(
    shop, compose, install, photos, script, removed
):
    install()
    script("rm -r data/lock database", lambda: compose("create"), status=0)
    said = script(f"rm -r {removed}", lambda: compose("up -d"))
    assert f"to start anew: swarmlet compose -p shop down && swarmlet volume rm {VOLUME}" in said
    assert seen(shop) == TUESDAY


def test_a_script_that_unpacks_a_backup_and_deploys_does_not_succeed(
    shop, compose, install, photos, script
):
    install()
    said = script(lambda: put("data", MONDAY), lambda: compose("up -d"))
    assert "do not get the changes" in said
    assert seen(shop) == TUESDAY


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


def test_a_nodes_folder_from_0_6_is_not_restarted_for_its_label_and_still_guarded_after_down(
    shop, compose, photos, script, monkeypatch
):
    videos = photos.with_name("videos")
    compose("down")
    mount(f"{videos}:/videos")
    with monkeypatch.context() as as_in_0_6:
        as_in_0_6.setattr(host_folders, "_is_mounted_unlabelled", lambda *_: True)
        compose("up -d")
    with shop.unchanged():
        compose("up -d")
    compose("down")
    assert f"the data of {videos} is on node n1" in script(f"tar cf x.tar {videos}/film")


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


def test_the_cluster_forgets_the_mounts_of_the_services_that_were_removed_first(
    cluster, compose, monkeypatch
):
    monkeypatch.setattr(removed_services, "KEPT", 2)
    for service in ("c", "a", "b"):
        mount(f"./{service}:/d", service=service)
        compose("up -d")
        compose("down")
    assert sorted(cluster.world.view.removed_services) == ["shop_a", "shop_b"]
