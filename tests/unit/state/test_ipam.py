"""Which addresses a pool hands out and when, and which subnets a new network avoids."""

import pytest
from swarmlet.model.networks import CROWDED_SUBNETS, DEFAULT_POOLS
from swarmlet.state.ipam import (
    REST,
    AddressPool,
    first_free_subnet,
    subnets_to_avoid,
    with_safety_margin,
)


def drain(pool, now):
    """Allocate all free addresses, and return their last bytes in order."""
    free = pool.free(now)
    hosts = [int(address.split(".")[3]) for address in iter(lambda: pool.allocate("x", now), "")]
    assert (len(hosts), pool.free(now)) == (free, 0)
    return hosts


@pytest.mark.parametrize(
    ("part", "reserved", "hosts"),
    [
        ("", [1, 14], list(range(2, 14))),
        ("10.0.0.0/30", [9], [1, 2, 3]),
        ("10.0.0.4/30", [1, 4, 7, 8], [5, 6]),
        ("10.0.0.12/30", [1], [12, 13, 14]),
    ],
)
def test_a_pool_hands_out_its_range_without_reserved_addresses(part, reserved, hosts):
    pool = AddressPool("10.0.0.0/28", part, ("", *(f"10.0.0.{host}" for host in reserved)))
    assert drain(pool, 0) == hosts
    may_be_requested = {host for host in range(17) if pool.has(f"10.0.0.{host}")}
    assert may_be_requested == set(range(1, 15)) - set(reserved)


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize(
    ("now", "hosts"),
    [
        (101, []),
        (100 + REST - 1, []),
        (100 + REST, [4, 7]),
        (101 + REST, [4, 5, 7]),
        (99, [4, 5, 7]),
    ],
)
def test_a_released_address_is_quarantined_unless_the_clock_has_gone_back(now, hosts, is_restored):
    pool = AddressPool("10.0.0.0/28", "10.0.0.4/30", ())
    pool.reserve("x", "10.0.0.9")  # outside the range, so it never counts as free
    drain(pool, 0)
    for host, at in ((9, 100), (7, 100), (4, 100), (5, 101)):
        pool.release("x", f"10.0.0.{host}", at)
    pool.release("not the owner", "10.0.0.6", 0)
    if is_restored:
        saved, pool = pool.snapshot("net"), AddressPool("10.0.0.0/28", "10.0.0.4/30", ())
        pool.restore(saved)
        pool.reserve("x", "10.0.0.6")
    assert drain(pool, now) == hosts


def test_an_address_that_is_requested_during_its_quarantine_is_counted_once():
    pool = AddressPool("10.0.0.0/29", "", ())
    address = pool.allocate("x", 0)
    pool.release("x", address, 0)
    pool.reserve("x", address)
    assert drain(pool, 0) == [2, 3, 4, 5, 6]


def test_addresses_are_allocated_round_robin_also_after_a_snapshot():
    pool, restored = (AddressPool("10.0.0.0/29", "", ()) for _ in range(2))
    pool.release("x", pool.allocate("x", 0), 0)
    restored.restore(pool.snapshot("net"))
    assert drain(pool, REST) == drain(restored, REST) == [2, 3, 4, 5, 6, 1]


def test_a_restored_pool_counts_releases_that_were_not_in_the_order_of_time():
    pool, restored = (AddressPool("10.0.0.0/29", "", ()) for _ in range(2))
    for at in (3 * REST, 0, 2 * REST):
        pool.release("x", pool.allocate("x", at), at)
        pool.release("x", pool.allocate("x", at), at - 1)
    restored.restore(pool.snapshot("net"))
    times = range(-1, 4 * REST, REST // 2)
    assert [restored.free(now) for now in times] == [pool.free(now) for now in times]


@pytest.mark.parametrize(
    ("used", "expected"),
    [
        (["10.0.1.0/24"], "10.0.0.0/24"),
        (["10.0.1.0/25", "10.0.0.0/25"], "10.0.2.0/24"),
        (["10.0.0.0/32"], "10.0.1.0/24"),
        (["10.0.0.0/23", "10.0.2.0/24"], "10.0.3.0/24"),
    ],
)
def test_a_new_subnet_may_border_on_used_ones(used, expected):
    assert first_free_subnet(("10.0.0.0/22",), 24, used) == expected


@pytest.mark.parametrize(
    ("foreign", "avoided"),
    [
        (["10.0.0.0/23"], ["10.0.0.0/23"]),
        (["10.0.0.0/23", "10.0.2.0/24", "10.0.3.0/24"], ["10.0.2.0/24", "10.0.3.0/24"]),
        (["10.0.0.0/8", "172.16.0.0/12"], ["172.16.0.0/12"]),
    ],
)
def test_a_wide_route_is_ignored_only_if_no_subnet_is_left_otherwise(foreign, avoided):
    pools = "10.0.0.0/22", "192.168.0.0/24"
    assert list(subnets_to_avoid(pools, 24, foreign, ["192.168.0.0/24"])) == avoided


@pytest.mark.parametrize(
    ("pools", "expected"),
    [
        (DEFAULT_POOLS, ("10.200.0.0/16", "172.16.0.0/12", *CROWDED_SUBNETS)),
        (("10.200.0.0/15",), ("10.200.0.0/16", "172.16.0.0/12")),
        (("10.200.0.0/16",), ("172.16.0.0/12", "10.200.1.0/24")),
    ],
)
def test_the_slash_16_around_a_hosts_subnet_is_avoided_if_the_pools_have_room(pools, expected):
    assert with_safety_margin(pools, 24, ["172.16.0.0/12", "10.200.1.0/24"]) == expected


def test_a_released_address_outside_the_range_is_never_allocated_nor_counted():
    pool, later = AddressPool("10.0.0.0/24", "10.0.0.8/31", ("10.0.0.1",)), 10**15
    room = pool.free(0)
    pool.reserve("box", "10.0.0.100")
    pool.release("box", "10.0.0.100", 0)
    assert pool.allocate_out_of_turn("other", later) == ""
    pool.reserve("box", "10.0.0.8")
    pool.release("box", "10.0.0.8", later)
    assert pool.allocate("other", later) == "10.0.0.9"
    assert pool.free(later) == room - 2


def test_taking_and_releasing_a_reserved_address_does_not_change_the_free_count():
    pool = AddressPool("10.0.0.0/29", "", ("10.0.0.1",))
    pool.reserve("x", "10.0.0.1")
    assert pool.free(0) == 5
    pool.release("x", "10.0.0.1", 0)
    assert drain(pool, REST) == [2, 3, 4, 5, 6]


def test_a_release_outside_the_range_does_not_end_the_quarantine_of_another_address():
    pool = AddressPool("10.0.0.0/28", "10.0.0.4/30", ())
    for host, at in ((9, 100), (4, 50)):  # the clock steps back
        pool.reserve("x", f"10.0.0.{host}")
        pool.release("x", f"10.0.0.{host}", at)
    assert drain(pool, 60) == [5, 6, 7]


def test_the_avoided_subnets_have_the_same_order_in_every_process():
    """They are written to the log, and the order of a set of strings differs between processes."""
    sites = [f"172.{number}.0.0/16" for number in range(16, 32)]
    assert with_safety_margin(("10.0.0.0/16",), 24, sites[::-1]) == tuple(sites)
