"""The folders whose disks are watched for an engine."""

import socket

from swarmlet.engine.folders import data_folders

CONTAINERD = [["driver-type", "io.containerd.snapshotter.v1"]]


def test_the_overlay2_folder_is_listed_apart_from_the_engines_root_folder():
    info = {"DockerRootDir": "/data/docker", "Driver": "overlay2", "DriverStatus": None}
    assert data_folders(info) == ("/data/docker", "/data/docker/overlay2")


def test_the_root_folder_of_containerd_is_found_from_its_open_database_file(tmp_path):
    address = str(tmp_path / "c.sock")
    info = {"DockerRootDir": "/d", "DriverStatus": CONTAINERD, "Containerd": {"Address": address}}
    assert data_folders(info) == ("/d", "/var/lib/containerd"), "the default, if it does not run"
    database = tmp_path / "io.containerd.metadata.v1.bolt" / "meta.db"
    database.parent.mkdir()
    with socket.create_server(address, family=socket.AF_UNIX), database.open("w"):
        assert data_folders(info) == ("/d", str(tmp_path))
