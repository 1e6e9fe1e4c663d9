"""``export`` writes a whole project, or says that it has not."""

import os
import struct
import subprocess
import tarfile
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import yaml
from swarmlet.control.stacks import export
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import capture, files
from swarmlet.features.volumes.node.quiesce import VolumeQuiescer
from swarmlet.rpc.channel import ConnectionLost

from tests.commands.outages import take_down
from tests.commands.stacks.shop import Shop

IMAGE = f"app:1@sha256:{'a' * 64}"
OUT = Path("out")


@pytest.fixture
def deploy(shop):
    shop.cluster.add_images(IMAGE)

    def deploy_service(sections=None, **keys):
        shop.deploy({"services": {"db": {"image": IMAGE, **keys}}, **(sections or {})})

    return deploy_service


@pytest.fixture
def data(shop, deploy):
    """The folder of the stack's volume, with one file."""
    deploy({"volumes": {"data": {}}}, volumes=["data:/data"])
    folder = Path(shop.engine.volumes["shop_data"]["Mountpoint"])
    (folder / "rows").write_text("one")
    return folder


def test_each_replica_gets_its_own_volume_and_rendered_config(shop, deploy):
    Path("key").write_text("sesame")
    Path("conf").write_text('{{.Task.Slot}} {{secret "key"}}')
    sections = {
        "volumes": {"data": {"name": "shop_data{{.Task.Slot}}"}},
        "secrets": {"key": {"file": "key"}, "unused": {"file": "conf"}},
        "configs": {"conf": {"file": "conf", "template_driver": "golang"}},
    }
    deploy(
        sections, volumes=["data:/data"], secrets=["key"], configs=["conf"], deploy={"replicas": 2}
    )
    shop.run("export shop out")
    services = yaml.safe_load((OUT / "compose.yaml").read_text())["services"]
    for number in (1, 2):
        service = services[f"db-{number}"]
        assert service["volumes"][0]["source"] == f"./volumes/shop_data{number}"
        assert "db" in service["networks"]["default"]["aliases"]
        written = {path.name: path.read_text() for path in OUT.glob(f"files/db-{number}/*")}
        assert written == {"key": "sesame", "conf": f"{number} sesame"}


PER_SLOT = {"volumes": {"data": {"name": "shop_data{{.Task.Slot}}"}}}


def test_a_stopped_service_gets_the_volumes_of_the_slots_that_it_ran_in(shop, deploy):
    deploy(PER_SLOT, volumes=["data:/data"], deploy={"replicas": 3})
    [first] = (each for each in shop.containers() if "shop_db.1." in str(each))
    shop.engine.end(first["Id"], 3)
    shop.cluster.sleep(1)
    shop.run("service scale shop_db=2")
    shop.run("stack stop shop")
    assert "the data of shop_data2, shop_data3" in shop.run("export shop out").err


def test_a_sleeping_service_gets_the_volumes_of_all_replicas_that_would_wake(shop, deploy):
    scale = {"min": 0, "max": 2, "idle": "10m"}
    deploy(PER_SLOT, volumes=["data:/data"], deploy={"replicas": 2, "x-swarmlet": {"scale": scale}})
    shop.run("service scale shop_db=0")
    shop.cluster.sleep(15)
    assert "the data of shop_data1, shop_data2" in shop.run("export shop out").err


def test_an_export_names_the_stacks_volumes_that_no_replica_uses(shop, deploy):
    deploy(PER_SLOT, volumes=["data:/data"], deploy={"replicas": 2})
    assert "no replica uses" not in shop.run("export shop whole").err
    shop.run("service scale shop_db=0")
    shop.cluster.sleep(15)
    assert "no replica uses the volume shop_data2" in shop.run("export shop out").err
    assert "shop_data2" in (OUT / "README.md").read_text()


def test_a_folder_with_files_and_an_unknown_stack_are_refused(shop, deploy):
    assert "there is no stack shop" in shop.run("export shop out", 3).err
    OUT.mkdir()
    (OUT / "compose.yaml").write_text("mine")
    deploy()
    assert "not an empty folder" in shop.run("export shop out", 2).err
    assert [path.read_text() for path in OUT.iterdir()] == ["mine"]


def test_an_export_that_lacks_a_bind_mounts_data_fails_and_says_so_in_its_readme(shop, deploy):
    deploy(volumes=[f"{Path.cwd()}:/data"])
    result = shop.run("export shop out", 1)
    assert f"not exported: db: {Path.cwd()}" in " ".join(result.err.split())
    assert not result.out
    assert "This export is incomplete" in (OUT / "README.md").read_text()


def test_a_node_without_room_for_a_copy_exports_only_a_stopped_service(shop, data, monkeypatch):
    fill_disk(monkeypatch)
    assert "stop the services" in shop.run("export shop out", 1).err
    assert not OUT.exists()
    shop.run("stop shop_db")
    shop.run("export shop out")
    with tarfile.open(OUT / "archives/shop_data.tar") as archive:
        assert archive.extractfile("shop_data/_data/rows").read() == (data / "rows").read_bytes()
    assert "profiles" not in (OUT / "compose.yaml").read_text()


@pytest.mark.usefixtures("data")
def test_a_failure_after_the_last_byte_of_an_archive_leaves_no_folder(shop, monkeypatch):
    checked = []

    async def changed(folder, _before):
        checked.append(folder)
        raise FailedPrecondition("files changed")

    shop.run("stop shop_db")
    fill_disk(monkeypatch)
    monkeypatch.setattr(files, "require_unchanged", changed)
    assert shop.cluster.run("export", "shop", "out").status
    assert checked
    assert not OUT.exists()


@pytest.mark.usefixtures("data")
def test_an_unfinished_export_has_no_compose_file_and_fails_if_the_stack_changes(shop):
    first = start_held_export(shop)
    assert [path.name for path in OUT.iterdir()] == ["unfinished-export"]
    assert "has not finished" in shop.run("export shop out", 2).err
    shop.run("service update --no-resolve-image --env-add VERSION=2 shop_db")
    first.resume()
    shop.cluster.until(lambda: first.has_ended)
    assert "has changed during the export" in first.err
    assert not OUT.exists()


def test_an_export_of_a_failed_update_says_that_it_lacks_the_version_that_worked(shop, deploy):
    broken = f"crashes:1@sha256:{'b' * 64}"
    shop.cluster.add_images(broken)
    deploy()
    shop.deploy({"services": {"db": {"image": broken}}}, status=9)
    assert "shop_db: the version from before its update" in shop.run("export shop out", 1).err
    assert "This export is incomplete" in (OUT / "README.md").read_text()
    shop.run("stack rollback shop")
    shop.run("export shop again")


def test_a_second_try_of_a_failed_update_does_not_make_its_export_whole(shop, deploy):
    broken = f"crashes:1@sha256:{'b' * 64}"
    shop.cluster.add_images(broken)
    deploy()
    for _ in range(2):
        shop.deploy({"services": {"db": {"image": broken}}}, status=9)
    shop.cluster.until(lambda: not shop.containers())
    assert "shop_db: a version that works" in shop.run("export shop out", 1).err
    shop.run("stack stop shop")
    assert "shop_db: a version that works" in shop.run("export shop stopped", 1).err


def test_a_service_between_two_failures_counts_as_broken_after_a_failed_deployment(shop):
    shop.cluster.add_images(IMAGE)
    missing = f"missing:1@sha256:{'b' * 64}"
    shop.deploy({"services": {"web": {"image": IMAGE}, "db": {"image": missing}}}, status=9)
    before = shop.run("export shop before", 1).err
    assert "shop_db: a version that works" in before
    assert "shop_web: a version that works" not in before

    shop.engine.end(shop.containers("web")[0]["Id"], 3)
    shop.cluster.sleep(30)
    assert shop.containers("web")
    assert "shop_web: a version that works" in shop.run("export shop out", 1).err


def test_an_update_of_another_service_does_not_hide_a_failed_deployment(shop):
    def file(web):
        return {"services": {"db": {"image": IMAGE}, "web": {"image": web}}}

    broken = f"crashes:1@sha256:{'b' * 64}"
    shop.cluster.add_images(IMAGE, broken)
    shop.deploy(file(IMAGE))
    for _ in range(2):
        shop.deploy(file(broken), status=9)
    shop.run("service update --no-resolve-image --env-add VERSION=2 shop_db")
    shop.cluster.until(lambda: not shop.containers("web"))
    assert "shop_web: a version that works" in shop.run("export shop out", 1).err
    shop.run(f"service update --no-resolve-image --image {IMAGE} shop_web")
    assert "has failed" not in shop.run("export shop mended").err


def test_a_successful_deployment_of_other_services_does_not_hide_a_failed_one(shop, deploy):
    broken = f"crashes:1@sha256:{'b' * 64}"
    shop.cluster.add_images(broken)
    shop.deploy({"services": {"db": {"image": IMAGE}, "web": {"image": broken}}}, status=9)
    deploy(environment={"VERSION": "2"})
    shop.cluster.sleep(90)
    assert "shop_web: a version that works" in shop.run("export shop out", 1).err


def test_an_export_warns_of_crashes_that_began_after_a_successful_deployment(shop, deploy):
    deploy()
    shop.cluster.sleep(120)
    assert "crashed" not in shop.run("export shop before").err
    shop.engine.end(shop.containers()[0]["Id"], 3)
    shop.cluster.sleep(30)
    assert "shop_db has just crashed" in shop.run("export shop out").err


def test_one_crash_long_after_a_failed_deployment_does_not_fail_an_export(shop):
    late = f"late:1@sha256:{'b' * 64}"
    shop.deploy({"services": {"db": {"image": late}}}, status=9)
    shop.cluster.add_images(late)
    shop.cluster.until(shop.containers, within=600)
    shop.cluster.sleep(1000)
    shop.engine.end(shop.containers()[0]["Id"], 3)
    shop.cluster.sleep(30)
    assert "a version that works" not in shop.run("export shop out").err


def test_an_export_is_refused_during_a_migration_and_warns_after_its_failure(shop):
    def file(version, migration):
        after = {"migrate": {"condition": "service_completed_successfully"}}
        web = {"image": IMAGE, "environment": {"VERSION": version}, "depends_on": after}
        return {"services": {"web": web, "migrate": {"image": migration}}}

    quick, slow = (f"{name}:1@sha256:{'c' * 64}" for name in ("completes", "serves"))
    shop.cluster.add_images(IMAGE, quick, slow)
    shop.deploy(file("1", quick), "--as-compose")
    deployment = shop.start_deploying(file("2", slow), "--as-compose")
    [migration] = shop.cluster.until(lambda: shop.containers("migrate"))
    assert "swarmlet work follow shop" in shop.run("export shop out", 1).err
    assert not OUT.exists()
    shop.engine.end(migration["Id"], 1)
    shop.cluster.finish(deployment)
    assert "the last deployment of shop has failed" in shop.run("export shop out").err


QUICK_JOB, SLOW_JOB = (f"{name}:1@sha256:{'c' * 64}" for name in ("completes", "serves"))


@pytest.fixture
def with_job(shop):
    """The file of a deployed stack with a volume, whose job has completed."""
    shop.cluster.add_images(IMAGE, QUICK_JOB, SLOW_JOB)
    once = {"mode": "replicated-job", "restart_policy": {"condition": "none"}}
    services = {
        "db": {"image": IMAGE, "volumes": ["data:/data"]},
        "migrate": {"image": QUICK_JOB, "deploy": once},
    }
    file = {"services": services, "volumes": {"data": {}}}
    shop.deploy(file)
    return file


def test_an_export_is_refused_while_a_job_outlives_its_deployment_and_warns_if_it_is_cut(
    shop, with_job
):
    assert "not completed" not in shop.run("export shop whole").err
    with_job["services"]["migrate"]["image"] = SLOW_JOB
    shop.deploy(with_job, "--detach")
    shop.cluster.until(lambda: shop.containers("migrate"))
    assert "the job shop_migrate is at work" in shop.run("export shop out", 1).err
    assert not OUT.exists()
    shop.run("stack stop shop")
    assert "the job shop_migrate has not completed" in shop.run("export shop out").err
    assert "shop_migrate has not completed" in (OUT / "README.md").read_text()


def test_an_export_fails_if_a_job_has_run_again_meanwhile_with_the_same_spec(shop, with_job):
    first = start_held_export(shop)
    shop.deploy(with_job)
    first.resume()
    shop.cluster.until(lambda: first.has_ended)
    assert "has changed during the export" in first.err
    assert not OUT.exists()


@pytest.mark.usefixtures("with_job")
def test_an_export_is_refused_during_a_one_off_of_a_job_and_warns_of_any_other(shop, monkeypatch):
    def run_by_hand(name):
        """A real one-off needs sockets and an event loop of its own."""
        service_id = shop.service(name)["ID"]
        monkeypatch.setattr(export, "services_with_one_offs", lambda _: [service_id])

    run_by_hand("migrate")
    assert "runs the job shop_migrate by hand" in shop.run("export shop out", 1).err
    run_by_hand("db")
    assert "a one-off of shop_db was running" in shop.run("export shop out").err


def test_an_export_names_the_volume_and_its_node_if_that_is_down(make_cluster):
    shop = Shop(make_cluster(workers=1))
    shop.cluster.add_images(IMAGE)
    placement = {"constraints": ["node.role==worker"]}
    db = {"image": IMAGE, "volumes": ["data:/data"], "deploy": {"placement": placement}}
    shop.deploy({"services": {"db": db}, "volumes": {"data": {}}})
    take_down(shop.cluster, "n2")
    error = " ".join(shop.run("export shop out", 6).err.split())
    assert "volume shop_data has not arrived from node n2" in error
    assert "if that node is lost for good, swarmlet status" in error
    assert not OUT.exists()


@pytest.mark.usefixtures("data")
def test_an_export_names_the_volume_if_the_connection_to_its_node_is_lost(shop):
    lost = {"message": "connection to node n1: timed out", "code": ConnectionLost.code}
    shop.cluster.script("GET /swarmlet/volumes/shop_data/export", (503, lost))
    assert "volume shop_data has not arrived" in shop.run("export shop out", 6).err


def test_extended_attributes_and_acls_are_unpacked_with_the_data(shop, data):
    def unpacker(folder):
        return yaml.safe_load(Path(folder, "compose.yaml").read_text())["services"]["unpack"]

    os.setxattr(data, "user.swarmlet.other", b"a mark of the cluster")
    shop.run("export shop plain")
    assert unpacker("plain")["image"] == "busybox:stable"

    nobody = 0xFFFFFFFF
    entries = [(1, 6, nobody), (2, 4, 1234), (4, 4, nobody), (16, 4, nobody), (32, 0, nobody)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    attributes = {"user.checksum": b"\0\xff\n", "system.posix_acl_access": acl}
    for name, value in attributes.items():
        os.setxattr(data / "rows", name, value)
    shop.run("export shop out")
    assert unpacker("out")["image"] == "debian:stable-slim"
    subprocess.run(["sh", "unpack.sh"], cwd=OUT, check=True)
    rows = OUT / "volumes/shop_data/rows"
    assert {name: os.getxattr(rows, name) for name in attributes} == attributes
    assert "user.swarmlet.other" not in os.listxattr(rows.parent)


def start_held_export(shop):
    """Start an export, and suspend it when it asks for the volume."""
    held = []

    def hold(command, request):
        if not held and "volumes/shop_data/export" in request.path:
            held.append(request)
            command.suspend()

    command = shop.cluster.start("export", "shop", "out", on_request=hold)
    shop.cluster.until(lambda: held)
    return command


def fill_disk(monkeypatch):
    monkeypatch.setattr(VolumeQuiescer, "can_clone", AsyncMock(return_value=False))
    monkeypatch.setattr(capture, "_lack_of_room", AsyncMock(return_value="is full"))


def test_a_service_whose_config_is_gone_is_not_exported_without_it(cluster, shop):
    shop.deploy({"services": {"notes": {"image": "app:1"}}})
    cluster.post("/configs/create", {"Name": "site", "Data": "eA=="})
    shop.run("service update --config-add site shop_notes")
    shop.run("service update --config-rm site shop_notes")
    cluster.delete("/configs/site")
    shop.run("service rollback --detach shop_notes")
    with pytest.raises(AssertionError, match="config site of shop_notes is missing"):
        cluster.get("/swarmlet/stacks/shop/export")
