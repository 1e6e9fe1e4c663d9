"""The growing pause between retries."""

import random

from swarmlet.runtime.backoff import Backoff


def test_pauses_double_up_to_the_longest_until_a_reset():
    backoff = Backoff(1, 5)
    assert [backoff.delay() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.delay() == 1


def test_random_pauses_stay_within_a_quarter_of_their_value():
    backoff = Backoff(4, 4, rng=random.Random(1))
    delays = [backoff.delay() for _ in range(200)]
    assert 3 <= min(delays) < 3.2
    assert 4.8 < max(delays) <= 5
