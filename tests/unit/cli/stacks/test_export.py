"""The translation of a stack's specs into a Compose project, and the script that unpacks it."""

import io
import os
import subprocess
import tarfile

import msgspec
import pytest
import yaml
from swarmlet.cli.stacks.export.core.contents import Contents, SavedImage
from swarmlet.cli.stacks.export.core.layers import LayerSurvey
from swarmlet.cli.stacks.export.core.project import translate
from swarmlet.cli.stacks.export.core.unpacking import PROGRAMS, unpack_script
from swarmlet.model.api.stacks import ExportedReplica, ExportedService, StackExport
from swarmlet.model.file_archives import ArchiveEntry, EntryKind, pack_archive
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.secret_files import UNPACK
from swarmlet.model.specs import ServiceSpec

APP = SavedImage("app:1-abc", passwd="www:x:33:34::/:/bin/sh\n")
JOB = {"ReplicatedJob": {}}
TWO = {"Replicated": {"Replicas": 2}}
PORT = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}


def service(name, labels=None, container=None, files=None, **fields):
    document = {
        "Name": f"shop_{name}",
        "Labels": {STACK_LABEL: "shop", **(labels or {})},
        "TaskTemplate": {"ContainerSpec": {"Image": "app", **(container or {})}},
    }
    spec = msgspec.convert(document | fields, ServiceSpec)
    replica = ExportedReplica(container=spec.template.container, files=files or {})
    return ExportedService(spec=spec, replicas=(replica,))


def translated(*services, image=APP, **contents):
    """The services of the Compose file, and the whole project."""
    export = StackExport(services=services, networks={})
    project = translate("shop", export, Contents({"app": image}, **contents))
    return yaml.safe_load(project.compose_file)["services"], project


def test_variables_and_arguments_are_escaped_so_that_compose_reads_them_literally():
    container = {"Env": ["A=${HOME}", "B=no", "C=", "D=a\nb: c", "FROM_SHELL"], "Args": ["$1"]}
    services, _ = translated(service("web", container=container))
    assert services["web"]["environment"] == {"A": "$${HOME}", "B": "no", "C": "", "D": "a\nb: c"}
    assert services["web"]["command"] == ["$$1"]


@pytest.mark.parametrize(
    ("labels", "port"),
    [
        ({}, "8080:80/tcp"),
        ({"swarmlet.publish.address": "192.0.2.1"}, "192.0.2.1:8080:80/tcp"),
        ({"swarmlet.publish.allow": "192.0.2.0/24"}, "127.0.0.1:8080:80/tcp"),
    ],
)
def test_a_service_with_a_port_is_exported_with_one_replica_and_no_wider_access(labels, port):
    services, project = translated(service("web", labels, EndpointSpec=PORT, Mode=TWO))
    assert services["web"]["ports"] == [port]
    assert "scale" not in services["web"]
    assert "1 replica instead of 2" in project.remarks.differences[-1]


def test_a_read_only_viewer_socket_is_not_exported_as_the_real_docker_socket():
    mount = {"Type": "bind", "Source": "/var/run/docker.sock", "Target": "/var/run/docker.sock"}
    container = {"Mounts": [mount], "Labels": {"swarmlet.viewer-socket": "true"}}
    assert "docker.sock" not in translated(service("proxy", container=container))[1].compose_file


def test_up_starts_only_the_jobs_that_a_service_waits_for_at_each_deployment():
    done = "service_completed_successfully"
    services, _ = translated(
        service("web", {"swarmlet.depends-on": f"migrate:{done},seed:{done}"}),
        service("migrate", Mode=JOB),
        service("seed", {"swarmlet.job.rerun": "on-change"}, Mode=JOB),
        service("reset", Mode=JOB),
        service("nightly", {"swarmlet.schedule": "0 3 * * *"}, Mode=JOB),
    )
    assert [name for name in services if "profiles" not in services[name]] == ["web", "migrate"]
    assert services["web"]["depends_on"] == {"migrate": {"condition": done}}


def test_up_starts_a_service_that_was_asleep_but_not_one_without_replicas():
    none = {"Replicated": {"Replicas": 0}}
    services, _ = translated(
        service("web", {"swarmlet.scale.min": "0"}, Mode=none), service("spare", Mode=none)
    )
    assert [name for name in services if "profiles" not in services[name]] == ["web"]


def test_each_replica_has_its_own_sidecar():
    services, _ = translated(
        service("vpn", Mode=TWO), service("app", {"swarmlet.sidecar.of": "vpn"})
    )
    modes = [services[name]["network_mode"] for name in ("app-1", "app-2")]
    assert modes == ["service:vpn-1", "service:vpn-2"]


def test_an_export_names_the_settings_that_compose_has_no_equivalent_for():
    _, project = translated(service("web", {"swarmlet.lb.sticky": "client-ip"}))
    assert project.remarks.differences == ["web: these settings are dropped: swarmlet.lb.sticky"]


def test_missing_data_is_named_and_a_missing_volume_does_not_start_empty():
    container = {"Mounts": [{"Type": "volume", "Source": "shop_data", "Target": "/data"}]}
    _, project = translated(
        service("db", container=container),
        image=APP._replace(volumes=("/data", "/log")),
        missing_volumes={"shop_data": "it is on two nodes"},
    )
    assert yaml.safe_load(project.compose_file)["volumes"] == {"shop_data": {"external": True}}
    assert project.remarks.missing == [
        "volume shop_data: it is on two nodes",
        "db: the files of its anonymous volume at /log",
    ]


@pytest.mark.parametrize(
    ("user", "expected"),
    [("", "5:6 600"), ("70", "70:6 600"), ("www", "33:34 600"), ("unknown", "5:6 644")],
)
def test_an_exported_file_is_given_to_the_user_of_its_container(user, expected):
    archive = pack_archive([ArchiveEntry((), EntryKind.FILE, 0o600, 5, 6, b"key")])
    container = {"User": user, "Secrets": [{"File": {"Name": "/key", "Mode": UNPACK}}]}
    _, project = translated(service("web", container=container, files={"/key": archive}))
    assert f"own {expected} files/web/key\n" in project.script


def tar_of(*names):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name in names:
            entry = tarfile.TarInfo(name)
            entry.size = 3
            archive.addfile(entry, io.BytesIO(b"old"))
    return io.BytesIO(buffer.getvalue())


@pytest.mark.parametrize("removal", ["bin/.wh.tar", "bin/.wh..wh..opq", ".wh.bin"])
def test_an_image_whose_later_layer_removes_tar_cannot_unpack(removal):
    survey = LayerSurvey()
    survey.read(tar_of(*(f"./bin/{name}" for name in PROGRAMS)))
    assert survey.can_unpack
    assert survey.has_full_tar
    survey.read(tar_of(removal))
    assert not survey.can_unpack


def test_data_is_unpacked_whole_and_once_and_never_over_other_files(tmp_path):
    odd = ArchiveEntry(("it's $(false)",), EntryKind.FILE, 0o440, os.getuid(), os.getgid())
    (tmp_path / odd.path[0]).touch()

    def unpacks():
        argv = ["sh", "-c", unpack_script(["data"], [odd])]
        return not subprocess.run(argv, cwd=tmp_path, capture_output=True, check=False).returncode

    whole = tar_of("data/_data/rows", "data/_data/more").getvalue()
    archive = tmp_path / "archives/data.tar"
    rows = tmp_path / "volumes/data/rows"
    archive.parent.mkdir()
    rows.parent.mkdir(parents=True)
    archive.write_bytes(whole[:1537])
    assert not unpacks()
    assert not rows.exists()

    archive.write_bytes(whole)
    rows.write_text("other")
    assert not unpacks()
    assert rows.read_text() == "other"

    rows.unlink()
    assert unpacks()
    assert rows.read_text() == "old"
    assert (tmp_path / odd.path[0]).stat().st_mode & 0o777 == 0o440
    rows.write_text("new")
    assert unpacks()
    assert rows.read_text() == "new"
