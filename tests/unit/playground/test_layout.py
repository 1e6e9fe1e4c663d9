"""Names and paths are functions of a playground's name, and two playgrounds never share one."""

import pytest
from swarmlet.errors import InvalidInput
from swarmlet.playground.layout import PlaygroundLayout, check_name, host_names


def test_hosts_are_numbered_by_role():
    assert host_names(3, 2) == [
        ("m1", "manager"),
        ("m2", "manager"),
        ("m3", "manager"),
        ("w1", "worker"),
        ("w2", "worker"),
    ]


@pytest.mark.parametrize(("managers", "workers"), [(0, 2), (1, -1), (60, 5)])
def test_impossible_numbers_of_hosts_are_refused(managers, workers):
    with pytest.raises(InvalidInput, match="a playground cannot have"):
        host_names(managers, workers)


@pytest.mark.parametrize("name", ["", "-a", "A", "a/b", "../x", "a b", "x" * 21, "a.json"])
def test_names_that_would_not_fit_paths_and_links_are_refused(name):
    with pytest.raises(InvalidInput, match="is not a valid name"):
        check_name(name)


def test_link_names_fit_the_kernels_fifteen_characters_for_the_longest_name():
    layout = PlaygroundLayout(check_name("x" * 20))
    names = [layout.bridge, *[layout.host(host).cable for host, _ in host_names(1, 63)]]
    assert max(map(len, names)) <= 15
    assert len(set(names)) == len(names)


def test_containerds_socket_fits_a_socket_address_for_the_longest_name():
    host_layout = PlaygroundLayout("x" * 20).host("w63")
    assert len(str(host_layout.run_dir / "exec/containerd/containerd-debug.sock")) < 108


def test_a_playground_does_not_take_another_ones_namespaces_for_its_own():
    """Names with dashes nest: ``a`` must not match what belongs to ``a-b`` or ``a-m1``."""
    ours = PlaygroundLayout("a").netns_pattern
    assert ours.fullmatch(PlaygroundLayout("a").host("m1").netns)
    assert not ours.fullmatch(PlaygroundLayout("a-b").host("m1").netns)
    assert not ours.fullmatch(PlaygroundLayout("a-m1").host("m1").netns)


def test_processes_and_containers_have_cgroups_of_their_own_below_the_host():
    host_layout = PlaygroundLayout("lab").host("m1")
    assert host_layout.processes_cgroup == "swarmlet-playground/lab/m1/system"
    assert host_layout.containers_cgroup == "swarmlet-playground/lab/m1/containers"
