"""What counts as a changed option of a volume that exists."""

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
def test_what_differs_is_named_without_its_value(wanted, driver, options, different):
    mount = Mount(type="volume", source="data", volume_options=VolumeOptions(driver_config=wanted))
    volume = {"Driver": driver, "Options": options, "Labels": {"made": "by hand"}}
    assert mismatched_options(mount, volume) == different


@pytest.mark.parametrize(("stack", "different"), [("shop", ["device", "o", "type"]), ("other", [])])
def test_options_that_a_stack_file_has_no_more_are_named(stack, different):
    """A volume that somebody else made for it is another matter."""
    mount = Mount(type="volume", source="data", volume_options=VolumeOptions(labels=SHOP))
    volume = {"Driver": "local", "Options": NFS, "Labels": {STACK_LABEL: stack}}
    assert mismatched_options(mount, volume) == different
