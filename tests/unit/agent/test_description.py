"""What a node says of itself."""

from swarmlet.agent.description import parse_node_description
from swarmlet.model.objects import Plugin

from tests.fakes.world import counted, named

INFO = {
    "Architecture": "x86_64",
    "OSType": "linux",
    "NCPU": 2,
    "MemTotal": 4096,
    "ServerVersion": "20.10.24",
    "Labels": ["rack=r1", "bare", "odd=a=b"],
    "Plugins": {"Volume": ["local"], "Network": ["host", "bridge"], "Authorization": None},
}


def test_resources_and_platform_come_from_the_engine():
    node = parse_node_description(INFO, "box")
    assert (node.hostname, node.engine_version) == ("box", "20.10.24")
    assert (node.platform.architecture, node.platform.os) == ("x86_64", "linux")
    assert (node.resources.nano_cpus, node.resources.memory_bytes) == (2_000_000_000, 4096)


def test_engine_labels_are_split_once():
    assert parse_node_description(INFO, "box").engine_labels == {
        "rack": "r1",
        "bare": "",
        "odd": "a=b",
    }


def test_plugins_are_sorted_by_kind():
    assert parse_node_description(INFO, "box").plugins == (
        Plugin("Network", "bridge"),
        Plugin("Network", "host"),
        Plugin("Volume", "local"),
    )


def test_generic_resources_are_in_order_and_each_once():
    """The engine shows them in another order after each start: that is no news of the node."""
    shown = [
        {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 3}},
        *({"NamedResourceSpec": {"Kind": "gpu", "Value": name}} for name in "bab"),
    ]
    node = parse_node_description({**INFO, "GenericResources": shown}, "box")
    assert node.resources.generic_resources == (*named("gpu", "a", "b"), *counted("ssd", 3))


def test_go_names_of_architectures_become_the_kernels():
    node = parse_node_description({"Architecture": "amd64", "Labels": None, "Plugins": None}, "box")
    assert node.platform.architecture == "x86_64"
