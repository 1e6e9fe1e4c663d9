"""The container that verifies a backup cannot reach production."""

from swarmlet.model.host_access import PRIVILEGED
from swarmlet.model.isolation import on_copies
from swarmlet.model.specs import ContainerSpec, Driver, Mount, VolumeOptions


def test_a_verification_container_writes_only_to_restored_and_empty_volumes():
    nfs = VolumeOptions(driver_config=Driver(options={"type": "nfs"}))
    mounts = (
        Mount(type="volume", source="data", target="/a", volume_options=VolumeOptions(subpath="x")),
        Mount(type="volume", source="uploads", target="/b", volume_options=nfs),
        Mount(type="bind", source="/srv/archive", target="/c"),
        Mount(type="bind", source="/etc/app", target="/d", read_only=True),
        Mount(type="bind", source="/var/run/docker.sock", target="/e", read_only=True),
    )
    labels = {PRIVILEGED.name: "true", "swarmlet.runtime": "runsc"}
    spec = on_copies(ContainerSpec(mounts=mounts, labels=labels), {"data": "restored"})
    assert spec.labels == {"swarmlet.runtime": "runsc"}
    assert [(m.source, m.target, m.volume_options) for m in spec.mounts] == [
        ("restored", "/a", VolumeOptions(subpath="x")),
        ("", "/b", None),
        ("/etc/app", "/d", None),
    ]
