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
    dnat_rule,
    random_choice,
    rendezvous,
)
from swarmlet.net.plan.ruleset import Dnat

backends = st.lists(st.integers(1, 1000), min_size=1, max_size=12).map(
    lambda weights: tuple(WeightedBackend(f"10.0.0.{n}", w) for n, w in enumerate(weights, 1))
)


@given(backends)
def test_a_random_choice_gives_each_backend_its_exact_share(several):
    choice = random_choice(several)
    total = sum(b.weight for b in several)
    shares = [Fraction(weight, sum(choice.weights)) for weight in choice.weights]
    assert choice.targets == tuple(b.address for b in several)
    assert shares == [Fraction(b.weight, total) for b in several]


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


@given(backends.filter(lambda several: len(several) > 1))
def test_a_sticky_choice_merges_neighbouring_slots_of_one_backend(several):
    choice = dnat_rule(several, sticky=True).backend
    runs = zip(choice.targets, choice.weights, strict=True)
    assert [address for address, length in runs for _ in range(length)] == rendezvous(several)
    assert all(a != b for a, b in itertools.pairwise(choice.targets))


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
    assert str(dnat_rule(several, sticky=False, port=port)) == statement


def test_one_backend_needs_no_choice():
    """Nor does stickiness."""
    assert dnat_rule((WeightedBackend("10.0.0.1", 7),), sticky=True) == Dnat("10.0.0.1")


def test_sticky_clients_are_hashed():
    """By their address, into a fixed number of slots."""
    several = (WeightedBackend("10.0.0.1", 1), WeightedBackend("10.0.0.2", 1))
    assert f"jhash ip saddr mod {SLOTS} seed" in str(dnat_rule(several, sticky=True))


def test_sticky_slots_of_many_backends_are_those_of_one_contest():
    """They are found block by block, and must be the same as on nodes that do not do so."""
    several = [WeightedBackend(f"10.0.{n % 3}.{n // 3}", n % 4 + 1) for n in range(300)]

    def score(backend, slot):
        digest = hashlib.shake_128(f"{backend.address}/16".encode()).digest(64)
        draw = int.from_bytes(digest[4 * slot : 4 * slot + 4], "big")
        return -math.log((draw + 0.5) / 2**32) / backend.weight

    winners = [min(several, key=lambda b, slot=slot: score(b, slot)) for slot in range(16)]
    assert rendezvous(several, 16) == [backend.address for backend in winners]
