"""The shares of new connections in weighted and in sticky balancing."""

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
def test_a_random_choice_gives_each_backend_its_exact_share(weighted):
    choice = random_choice(weighted)
    total = sum(b.weight for b in weighted)
    shares = [Fraction(weight, sum(choice.weights)) for weight in choice.weights]
    assert choice.targets == tuple(b.address for b in weighted)
    assert shares == [Fraction(b.weight, total) for b in weighted]


@given(st.integers(2, 12), st.data())
def test_removing_a_sticky_backend_moves_only_its_own_slots(count, data):
    weighted = tuple(WeightedBackend(f"10.0.0.{n}", n % 3 + 1) for n in range(1, count + 1))
    leaving = data.draw(st.sampled_from(weighted))
    before = rendezvous(weighted)
    after = rendezvous([b for b in weighted if b is not leaving])
    assert all(old in (leaving.address, new) for old, new in zip(before, after, strict=True))


def test_sticky_slots_are_shared_roughly_by_weight():
    slots = Counter(rendezvous([WeightedBackend("10.0.0.1", 10), WeightedBackend("10.0.0.2", 1)]))
    assert slots["10.0.0.1"] > 6 * slots["10.0.0.2"] > 0


@given(backends.filter(lambda weighted: len(weighted) > 1))
def test_a_sticky_choice_merges_neighbouring_slots_of_one_backend(weighted):
    choice = dnat_rule(weighted, sticky=True).backend
    runs = zip(choice.targets, choice.weights, strict=True)
    assert [address for address, length in runs for _ in range(length)] == rendezvous(weighted)
    assert all(a != b for a, b in itertools.pairwise(choice.targets))


@pytest.mark.parametrize(
    ("port", "statement"),
    [
        (0, "dnat to numgen random mod 10 map { 0-8 : 10.0.0.1, 9 : 10.0.0.2 }"),
        (80, "dnat ip to numgen random mod 10 map { 0-8 : 10.0.0.1 . 80, 9 : 10.0.0.2 . 80 }"),
    ],
)
def test_the_dnat_rule_has_the_weights_reduced_to_the_smallest_integers(port, statement):
    weighted = (WeightedBackend("10.0.0.1", 90), WeightedBackend("10.0.0.2", 10))
    assert str(dnat_rule(weighted, sticky=False, port=port)) == statement


def test_a_single_backend_gets_a_dnat_rule_without_a_map():
    assert dnat_rule((WeightedBackend("10.0.0.1", 7),), sticky=True) == Dnat("10.0.0.1")


def test_a_sticky_rule_hashes_the_client_address_into_a_fixed_number_of_slots():
    weighted = (WeightedBackend("10.0.0.1", 1), WeightedBackend("10.0.0.2", 1))
    assert f"jhash ip saddr mod {SLOTS} seed" in str(dnat_rule(weighted, sticky=True))


def test_sticky_slots_computed_block_by_block_equal_those_computed_at_once():
    """Nodes of older versions compute them at once, and must agree."""
    weighted = [WeightedBackend(f"10.0.{n % 3}.{n // 3}", n % 4 + 1) for n in range(300)]

    def score(backend, slot):
        digest = hashlib.shake_128(f"{backend.address}/16".encode()).digest(64)
        draw = int.from_bytes(digest[4 * slot : 4 * slot + 4], "big")
        return -math.log((draw + 0.5) / 2**32) / backend.weight

    winners = [min(weighted, key=lambda b, slot=slot: score(b, slot)) for slot in range(16)]
    assert rendezvous(weighted, 16) == [backend.address for backend in winners]
