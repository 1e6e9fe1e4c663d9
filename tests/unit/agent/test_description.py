"""The node description that is built from the engine's info."""

from ipaddress import IPv6Address

from swarmlet.agent import description as describing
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


def test_engine_labels_are_split_at_the_first_equals_sign():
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


def test_generic_resources_are_sorted_and_deduplicated():
    """The engine reorders them at each start, which must not change the description."""
    shown = [
        {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 3}},
        *({"NamedResourceSpec": {"Kind": "gpu", "Value": name}} for name in "bab"),
    ]
    node = parse_node_description({**INFO, "GenericResources": shown}, "box")
    assert node.resources.generic_resources == (*named("gpu", "a", "b"), *counted("ssd", 3))


def test_go_architecture_names_are_mapped_to_the_kernels():
    node = parse_node_description({"Architecture": "amd64", "Labels": None, "Plugins": None}, "box")
    assert node.platform.architecture == "x86_64"


def test_runtimes_are_reported_by_name():
    info = INFO | {"Runtimes": {"runsc": {"path": "/bin/runsc"}, "crun": {}}}
    assert parse_node_description(info, "box").runtimes == ["crun", "runsc"]


def test_a_node_reports_its_addresses_without_those_of_overlays_and_links(monkeypatch):
    ipv6 = [IPv6Address(text) for text in ("::1", "fe80::1", "2001:db8::1")]
    monkeypatch.setattr(describing, "own_ipv6_addresses", lambda: ipv6)
    monkeypatch.setattr(describing, "own_addresses", lambda: {"127.0.0.1", "10.0.1.1", "192.0.2.7"})
    assert describing.outer_addresses(["192.0.2.0/24"]) == ["192.0.2.7", "2001:db8::1"]
