"""Which options of an existing volume count as different from its mount's."""

import pytest
from swarmlet.agent.tasks.executor import mismatched_options
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import Driver, Mount, VolumeOptions

NFS = {"type": "nfs", "device": ":/srv", "o": "addr=10.0.0.1,rw"}
SHOP = {STACK_LABEL: "shop"}


@pytest.mark.parametrize(
    ("wanted", "driver", "options", "different"),
    [
        (Driver(options=NFS), "local", NFS, []),
        (Driver(options={**NFS, "o": "rw,addr=10.0.0.1"}), "local", NFS, []),
        (Driver(options={**NFS, "o": "rw,addr=10.0.0.2"}), "local", NFS, ["o"]),
        (Driver(options={"device": "/a"}), "local", None, ["device"]),
        (Driver(name="local"), "local", None, []),
        (Driver(name="vieux/sshfs"), "vieux/sshfs:latest", None, []),
        (Driver(name="vieux/sshfs"), "local", None, ["driver"]),
        (None, "local", NFS, []),
    ],
)
def test_mismatched_volume_options_are_listed_by_name_only(wanted, driver, options, different):
    mount = Mount(type="volume", source="data", volume_options=VolumeOptions(driver_config=wanted))
    volume = {"Driver": driver, "Options": options, "Labels": {"made": "by hand"}}
    assert mismatched_options(mount, volume) == different


@pytest.mark.parametrize(("stack", "different"), [("shop", ["device", "o", "type"]), ("other", [])])
def test_options_removed_from_a_stack_file_are_listed_as_mismatched(stack, different):
    """This applies only to a volume that the same stack created."""
    mount = Mount(type="volume", source="data", volume_options=VolumeOptions(labels=SHOP))
    volume = {"Driver": "local", "Options": NFS, "Labels": {STACK_LABEL: stack}}
    assert mismatched_options(mount, volume) == different
