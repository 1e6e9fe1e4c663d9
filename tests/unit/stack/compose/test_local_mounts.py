"""What becomes of the paths beside a Compose file, in its first deployment and in later ones."""

import shutil
from pathlib import Path

import msgspec
import pytest
from swarmlet.model.naming import PATH_MEMORY
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.compose.paths import PathRecord, volume_key
from swarmlet.stack.problems import StackError

from tests.unit.stack.compose.rewritten import Rewritten, rewritten


def compose(**mounts: list[str]) -> str:
    lines = (f"  {name}: {{image: app, volumes: {items}}}\n" for name, items in mounts.items())
    return "services:\n" + "".join(lines)


def write(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("text")


def named(name: str) -> str:
    return f"shop_{volume_key('shop', name)}"


def volumes(result: Rewritten, service: str) -> dict[str, str]:
    """By target: the volume, with its subpath."""
    mounts = result.spec(service)["TaskTemplate"]["ContainerSpec"].get("Mounts", ())
    return {
        mount["Target"]: str(
            Path(mount["Source"], mount.get("VolumeOptions", {}).get("Subpath", ""))
        )
        for mount in mounts
        if mount["Type"] != "tmpfs"
    }


def sent(result: Rewritten, service: str) -> dict[str, object]:
    """By target: what is packed, or "kept" for the version that the cluster has."""
    references = result.tree["services"][service].get("secrets", ())
    return {
        r["target"]: result.tree["secrets"][r["source"]].get("pack", "kept") for r in references
    }


def after(earlier: Rewritten, *, is_down: bool = False, **paths) -> dict:
    """The facts of a cluster to which ``earlier`` was deployed."""
    content = earlier.tree["configs"][PATH_MEMORY]["content"]
    paths["remembered"] = msgspec.json.decode(content, type=dict[str, PathRecord])
    deployed = {}
    for name in () if is_down else earlier.tree["services"]:
        spec = msgspec.json.encode(earlier.spec(name))
        spec = spec.replace(b'.path","File"', b'.path.0123456789","File"')
        deployed[name] = msgspec.json.decode(spec, type=ServiceSpec)
    names = {f"shop_{key}" for key in earlier.tree.get("volumes", ())}
    return {"paths": paths, "deployed": deployed, "volumes": names}


def refusal(folder: Path, text: str, **facts) -> str:
    with pytest.raises(StackError) as caught:
        rewritten(folder, text, **facts)
    [problem] = caught.value.problems
    return f"{problem.path}: {problem.message}"


def test_the_name_of_a_paths_volume_never_changes():
    assert volume_key("shop", "./data/db") == "data-db-7cbaca.path"
    assert volume_key("shop", ".") == "cdb4ee.path"
    assert len(f"shop_{volume_key('shop', './' + 'long/' * 30)}.0123456789") <= 64


def test_a_first_deployment_sends_files_keeps_data_and_says_so(tmp_path):
    write(tmp_path, "app.conf", "conf.d/a", "init.sql", "uploads/.gitkeep")
    text = compose(
        web=["./app.conf:/app.conf:ro", "./conf.d/:/conf/", "./uploads:/uploads"],
        db=["./init.sql:/init/1.sql", "./data:/data"],
    )
    result = rewritten(tmp_path, text)
    assert volumes(result, "web") == {"/conf": named("./conf.d"), "/uploads": named("./uploads")}
    assert volumes(result, "db") == {
        "/init/1.sql": named("./init.sql") + "/init.sql",
        "/data": named("./data"),
    }
    assert sent(result, "web")["/app.conf"] == {"path": f"{tmp_path}/app.conf"}
    assert sent(result, "db").keys() == {"/init/1.sql", "/data"}
    assert result.warnings == []
    assert [line.partition(": ")[2] for line in result.decisions] == [
        "./app.conf",
        "./conf.d, ./init.sql",
        ", ".join(f"{name} ({named(name)}, starts empty)" for name in ("./data", "./uploads")),
    ]
    assert rewritten(tmp_path, text, **after(result)).decisions == []


def test_every_spelling_of_a_path_in_the_project_gets_the_same_volume(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/ann")
    write(tmp_path, "part/more.yml")
    (tmp_path / "part/more.yml").write_text(compose(included=["../data:/d"]))
    text = (
        compose(
            short=["./x/../data/:/d"],
            variable=["${PWD}/data:/d"],
            default=["${DATA:-$PWD/data}:/d"],
            device=["bound:/d"],
            tilde=["~/data:/d"],
            home=["${HOME}/data:/d"],
        )
        + "  long: {image: app, volumes: [{type: bind, source: data, target: /d}]}\n"
        + "volumes: {bound: {driver_opts: {type: none, o: bind, device: ./data}}}\n"
        + "include: [part/more.yml]\n"
    )
    result = rewritten(tmp_path, text, environ={"PWD": str(tmp_path), "HOME": "/home/ann"})
    for service in ("short", "variable", "default", "device", "long", "included"):
        assert volumes(result, service) == {"/d": named("./data")}
    for service in ("tilde", "home"):
        assert volumes(result, service) == {"/d": named("~/data")}
    assert result.tree["services"]["short"]["volumes"][0]["volume"] == {"nocopy": True}
    # As under Compose, the image fills a folder that is mounted as a volume.
    assert "volume" not in result.tree["services"]["device"]["volumes"][0]
    assert sent(result, "device") == {}


@pytest.mark.parametrize("is_down", [False, True])
def test_files_that_appear_in_a_data_folder_are_uploaded_only_on_request(tmp_path, is_down):
    text = compose(db=["./data:/data"])
    first = rewritten(tmp_path, text)
    write(tmp_path, "data/rows")
    second = rewritten(tmp_path, text, **after(first, is_down=is_down))
    assert sent(second, "db") == ({} if is_down else {"/data": "kept"})

    third = rewritten(tmp_path, text, **after(second, send=[f"{tmp_path}/data"]))
    fourth = rewritten(tmp_path, text, **after(third))
    assert sent(fourth, "db") == {"/data": {"path": f"{tmp_path}/data"}}
    assert volumes(fourth, "db") == volumes(first, "db")

    fifth = rewritten(tmp_path, text, **after(fourth, no_send=[f"{tmp_path}/data"]))
    assert sent(rewritten(tmp_path, text, **after(fifth)), "db") == {"/data": "kept"}


def test_a_mounted_file_that_was_missing_at_first_is_uploaded_once_it_exists(tmp_path):
    text = compose(web=["./a.yml:/a.yml", "./b.yml:/b.yml:ro"])
    first = rewritten(tmp_path, text)
    assert "missing, so services get an empty folder: ./b.yml" in first.decisions
    write(tmp_path, "a.yml", "b.yml")
    second = rewritten(tmp_path, text, **after(first))
    assert volumes(second, "web") == {"/a.yml": named("./a.yml") + "/a.yml"}
    assert [pack["path"][-5:] for pack in sent(second, "web").values()] == ["a.yml", "b.yml"]


def test_services_keep_the_files_that_a_fresh_checkout_lacks(tmp_path):
    text = compose(web=["./key:/key:ro", "./app.yml:/app.yml", "./certs:/certs", "./data:/data"])
    write(tmp_path, "laptop/key", "laptop/app.yml", "laptop/certs/a.pem", "ci/certs/.gitignore")
    first = rewritten(tmp_path / "laptop", text)
    second = rewritten(tmp_path / "ci", text, **after(first))
    assert set(sent(second, "web").values()) == {"kept"}
    assert sent(second, "web").keys() == sent(first, "web").keys()
    assert volumes(second, "web") == volumes(first, "web")
    assert second.tree["configs"] == first.tree["configs"]

    assert refusal(tmp_path / "ci", text, **after(first, is_down=True)).startswith(
        "services.web.volumes[0]: ./key has no files here, and the cluster no longer has"
    )
    write(tmp_path, "ci/key")
    third = rewritten(tmp_path / "ci", text, **after(first, is_down=True))
    assert sent(third, "web").keys() == {"/key"}
    assert volumes(third, "web") == volumes(first, "web")


def test_a_read_only_folder_that_was_emptied_is_uploaded_empty(tmp_path):
    write(tmp_path, "conf/a")
    text = compose(web=["./conf:/conf:ro"])
    first = rewritten(tmp_path, text)
    (tmp_path / "conf/a").unlink()
    assert sent(rewritten(tmp_path, text, **after(first)), "web") == sent(first, "web")


def test_an_emptied_local_folder_empties_its_volume_only_with_the_send_option(tmp_path):
    write(tmp_path, "data/key")
    text = compose(web=["./data:/data"])
    first = rewritten(tmp_path, text)
    (tmp_path / "data/key").unlink()
    second = rewritten(tmp_path, text, **after(first))
    assert (sent(second, "web"), second.warnings) == ({"/data": "kept"}, [])
    emptied = rewritten(tmp_path, text, **after(second, send={f"{tmp_path}/data"}))
    assert sent(emptied, "web") == sent(first, "web")
    assert rewritten(tmp_path, text, **after(emptied)).decisions == []


@pytest.mark.parametrize("mode", ["ro", "rw"])
@pytest.mark.parametrize("is_down", [False, True])
def test_one_line_names_the_uploaded_files_that_the_current_checkout_lacks(tmp_path, mode, is_down):
    write(tmp_path, "laptop/conf/a", "laptop/conf/tls/$key", "laptop/conf/.DS_Store", "ci/conf/a")
    text = compose(web=[f"./conf:/conf:{mode}"], worker=[f"./conf:/conf:{mode}"])
    first = rewritten(tmp_path / "laptop", text)
    second = rewritten(tmp_path / "ci", text, **after(first, is_down=is_down))
    assert second.warnings == []
    assert second.decisions == ["no longer in ./conf, so services lose them: tls/$key"]
    assert rewritten(tmp_path / "ci", text, **after(second)).decisions == []


def test_removed_files_of_a_data_folder_inside_an_uploaded_folder_are_not_named(tmp_path):
    write(tmp_path, "app/a")
    text = compose(web=["./app:/app"], db=["./app/db:/db"])
    first = rewritten(tmp_path, text)
    write(tmp_path, "app/db/local-run")
    second = rewritten(tmp_path, text, **after(first))
    shutil.rmtree(tmp_path / "app/db")
    assert rewritten(tmp_path, text, **after(second)).decisions == []


def test_a_volume_stays_when_its_mount_becomes_read_only(tmp_path):
    first = rewritten(tmp_path, compose(web=["./data:/data"]))
    second = rewritten(tmp_path, compose(web=["./data:/data:ro"]), **after(first))
    assert volumes(second, "web") == volumes(first, "web")


def test_nested_paths_share_the_outer_volume(tmp_path):
    write(tmp_path, "docker/init/a.sql")
    text = compose(app=["./docker:/docker"], db=["./docker/init:/init:ro"])
    result = rewritten(tmp_path, text)
    assert volumes(result, "db") == {"/init": named("./docker") + "/init"}
    assert sent(result, "db") == {"/init": {"path": f"{tmp_path}/docker/init"}}

    shutil.move(tmp_path / "docker/init", tmp_path / "docker/other")
    assert "./docker/init is missing" in refusal(tmp_path, text, **after(result))
    facts = after(result, no_send=[f"{tmp_path}/docker/init"])
    assert "it is a part of ./docker" in refusal(tmp_path, text, **facts)


def test_a_subfolder_that_is_mounted_later_uses_the_volume_of_its_parent_folder(tmp_path):
    write(tmp_path, "app/a.yml")
    first = rewritten(tmp_path, compose(app=["./app:/app"]))
    second = rewritten(tmp_path, compose(web=["./app/uploads:/uploads"]), **after(first))
    assert volumes(second, "web") == {"/uploads": named("./app") + "/uploads"}
    assert sent(second, "web") == {}


@pytest.mark.parametrize("mode", ["ro", "rw"])
def test_a_parent_folder_that_is_mounted_later_includes_the_volume_of_its_subfolder(tmp_path, mode):
    first = rewritten(tmp_path, compose(db=["./data/db:/db"]))
    text = compose(db=["./data/db:/db"], backup=[f"./data:/all:{mode}"])
    second = rewritten(tmp_path, text, **after(first))
    assert volumes(second, "db") == volumes(first, "db")
    assert volumes(second, "backup")["/all/db"] == named("./data/db")
    assert sent(second, "backup")["/all"]["without"] == ["db/"]


def test_a_data_folder_is_not_uploaded_with_the_folder_that_contains_it(tmp_path):
    text = compose(app=[".:/app"], db=["./pgdata:/db"])
    result = rewritten(tmp_path, text)
    assert volumes(result, "app") == {"/app": named("."), "/app/pgdata": named("./pgdata")}
    assert sent(result, "app")["/app"] == {"path": str(tmp_path), "without": ["pgdata/"]}


def test_a_service_of_an_inactive_profile_affects_only_the_paths_that_it_shares(tmp_path):
    text = compose(web=["./certs:/certs:ro"])
    text += "  bot: {image: app, profiles: [tools], volumes: [./certs:/certs, ./own:/own]}\n"
    result = rewritten(tmp_path, text)
    assert volumes(result, "web") == {"/certs": named("./certs")}
    assert "./own" not in result.printed


def test_no_local_files_are_uploaded_into_a_volume_that_was_restored(tmp_path):
    write(tmp_path, "data/old.db-wal")
    result = rewritten(tmp_path, compose(db=["./data:/data"]), volumes={named("./data")})
    assert volumes(result, "db") == {"/data": named("./data")}
    assert sent(result, "db") == {}


def test_a_folder_that_the_stack_wrote_to_before_as_compose_stays_a_bind_mount_on_its_node(
    tmp_path,
):
    mount = {"Type": "bind", "Source": "/opt/shop/data", "Target": "/data"}
    spec = msgspec.convert({"TaskTemplate": {"ContainerSpec": {"Mounts": [mount]}}}, ServiceSpec)
    text = compose(db=["./data:/data"])
    first = rewritten(tmp_path, text, deployed={"db": spec})
    assert volumes(first, "db")["/data"] == "/opt/shop/data"
    second = rewritten(tmp_path, text, **after(first, is_down=True))
    assert second.spec("db") == first.spec("db")

    failed = rewritten(tmp_path, text, deployed={"db": spec}, never_started={"db"})
    assert volumes(failed, "db") == {"/data": named("./data")}


def test_secrets_and_configs_with_a_file_are_mounted_as_they_are(tmp_path):
    write(tmp_path, "key", "certs/a.pem")
    text = """
        services:
          web:
            image: app
            secrets: [key, {source: key, target: own, mode: 0400}, from_shell]
            configs: [certs, {source: certs, target: /etc/certs/}]
        secrets: {key: {file: ./key}, from_shell: {environment: HOME}}
        configs: {certs: {file: ./certs}}
    """
    result = rewritten(tmp_path, text)
    web = result.tree["services"]["web"]
    key, own, from_shell, *certs = web["secrets"]
    assert (own["source"], from_shell, web["configs"]) == (key["source"], "from_shell", [])
    assert [warning.partition(":")[0] for warning in result.warnings] == [
        "services.web.secrets[1].mode"
    ]
    packed = {r["target"]: result.tree["secrets"][r["source"]]["pack"] for r in (key, *certs)}
    assert packed == {
        "/run/secrets/key": {"path": f"{tmp_path}/key"},
        "/certs": {"path": f"{tmp_path}/certs"},
        "/etc/certs": {"path": f"{tmp_path}/certs"},
    }
