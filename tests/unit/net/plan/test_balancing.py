"""Shares of new connections."""

import hashlib
import itertools
import math
from collections import Counter
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.net.plan.balancing import (
    SLOTS,
    WeightedBackend,
    dnat_statement,
    reduce_weights,
    rendezvous,
    slot_ranges,
    weight_ranges,
)

backends = st.lists(st.integers(1, 1000), min_size=1, max_size=12).map(
    lambda weights: tuple(WeightedBackend(f"10.0.0.{n}", w) for n, w in enumerate(weights, 1))
)


@given(backends)
def test_weights_are_exact(several):
    """Each backend has its share of the numbers, to the last; ranges touch each other."""
    small = reduce_weights(several)
    ranges = list(weight_ranges(small))
    total = sum(b.weight for b in several)
    count = ranges[-1][1] + 1
    assert ranges[0][0] == 0
    assert all(a[1] + 1 == b[0] for a, b in itertools.pairwise(ranges))
    for backend, (first, last, address) in zip(several, ranges, strict=True):
        assert address == backend.address
        assert Fraction(last - first + 1, count) == Fraction(backend.weight, total)


@given(st.integers(2, 12), st.data())
def test_a_sticky_backend_that_leaves_moves_only_its_own_clients(count, data):
    """The slots of the others stay."""
    several = tuple(WeightedBackend(f"10.0.0.{n}", n % 3 + 1) for n in range(1, count + 1))
    leaving = data.draw(st.sampled_from(several))
    before = rendezvous(several)
    after = rendezvous([b for b in several if b is not leaving])
    assert all(was in (leaving.address, is_) for was, is_ in zip(before, after, strict=True))


def test_sticky_shares_follow_weights():
    """Within what hashing gives: a weight of ten gets about ten times as many slots."""
    slots = Counter(rendezvous([WeightedBackend("10.0.0.1", 10), WeightedBackend("10.0.0.2", 1)]))
    assert slots["10.0.0.1"] > 6 * slots["10.0.0.2"] > 0


@given(st.lists(st.sampled_from(["a", "b", "c"]), min_size=1))
def test_runs_say_the_same_as_slots(slots):
    """In fewer words."""
    ranges = list(slot_ranges(slots))
    assert [a for first, last, a in ranges for _ in range(first, last + 1)] == slots
    assert all(a[2] != b[2] for a, b in itertools.pairwise(ranges))


@pytest.mark.parametrize(
    ("port", "statement"),
    [
        (0, "dnat to numgen random mod 10 map { 0-8 : 10.0.0.1, 9 : 10.0.0.2 }"),
        (80, "dnat ip to numgen random mod 10 map { 0-8 : 10.0.0.1 . 80, 9 : 10.0.0.2 . 80 }"),
    ],
)
def test_a_canary_gets_one_of_ten(port, statement):
    """The statement that nft gets, with the weights in their smallest numbers."""
    several = (WeightedBackend("10.0.0.1", 90), WeightedBackend("10.0.0.2", 10))
    assert dnat_statement(several, sticky=False, port=port) == statement


def test_one_backend_needs_no_choice():
    """Nor does stickiness."""
    assert (
        dnat_statement((WeightedBackend("10.0.0.1", 7),), sticky=True, port=80)
        == "dnat to 10.0.0.1:80"
    )


def test_sticky_clients_are_hashed():
    """By their address, into a fixed number of slots."""
    several = (WeightedBackend("10.0.0.1", 1), WeightedBackend("10.0.0.2", 1))
    assert f"jhash ip saddr mod {SLOTS} seed" in dnat_statement(several, sticky=True)


def test_sticky_slots_of_many_backends_are_those_of_one_contest():
    """They are found block by block, and must be the same as on nodes that do not do so."""
    several = [WeightedBackend(f"10.0.{n % 3}.{n // 3}", n % 4 + 1) for n in range(300)]

    def score(backend, slot):
        digest = hashlib.shake_128(f"{backend.address}/16".encode()).digest(64)
        draw = int.from_bytes(digest[4 * slot : 4 * slot + 4], "big")
        return -math.log((draw + 0.5) / 2**32) / backend.weight

    winners = [min(several, key=lambda b, slot=slot: score(b, slot)) for slot in range(16)]
    assert rendezvous(several, 16) == [backend.address for backend in winners]
