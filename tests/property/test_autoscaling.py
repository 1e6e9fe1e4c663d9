"""The autoscaler does not oscillate under slow starts, noise, missing metrics and elections."""

import math
from itertools import pairwise
from random import Random

import pytest
from swarmlet.control.autoscaling.autoscaler import MetricReading, ServiceLoad, ServiceScaler
from swarmlet.model.autoscaling import scaling_policy

from tests.fakes.scaling import autoscaled

#: Seconds of each level of load.
PHASE = 1800


def simulate(rng, noise, **labels):
    """Yields each level of load, in tasks, and the replicas at each decision during it."""
    policy = scaling_policy(autoscaled(rate=1, max=100, **labels).spec)
    scaler, ready_at, late = ServiceScaler(policy), [-100], MetricReading()
    delay = rng.choice((0, 20, 90))
    for start in range(0, 4 * PHASE, PHASE):
        level, counts = rng.uniform(0.2, 30), [len(ready_at)]
        election, outage = (start + rng.randrange(0, PHASE // 3, 10) for _ in range(2))
        for now in range(start, start + PHASE, 10):
            if now == election:
                scaler = ServiceScaler(policy)
            replicas = scaler.recommend(len(ready_at), ServiceLoad({"rate": late}), now).replicas
            assert not late.error or replicas >= len(ready_at)
            running = sum(at <= now for at in ready_at)
            warm = sum(at + policy.warmup <= now for at in ready_at)
            each = min(2, level * rng.uniform(1 - noise, 1 + noise) / running)  # tasks saturate
            lost = warm // 2 if outage <= now < outage + 60 else 0
            late = MetricReading(
                each * (warm - lost), warm - lost, running - warm, "lost" if lost else ""
            )
            ready_at = (ready_at + [now + delay] * replicas)[:replicas]
            counts.append(replicas)
        yield level, counts


def changes(counts):
    return [(10 * step, b - a) for step, (a, b) in enumerate(pairwise(counts)) if a != b]


@pytest.mark.parametrize("noise", [0, 0.05, 0.3])
def test_autoscaler_follows_a_load_jump_in_few_steps_without_overshooting(noise):
    for seed in range(15):
        for level, counts in simulate(Random(seed), noise):
            moves = changes(counts)
            assert len(moves) <= 8, seed  # five doublings lead from 1 to 30
            assert max(counts) <= max(*counts[:3], math.ceil(level * (1 + noise))), seed
            assert level / 1.1 <= counts[-1] <= math.ceil(level * (1 + noise) / 0.9), seed
            for (grown_at, first), (shrunk_at, second) in pairwise(moves):
                assert not first > 0 > second or shrunk_at - grown_at >= 300, seed
            if noise < 0.1:
                assert len(set(counts[-40:])) == 1, seed


def test_the_autoscaler_oscillates_under_noise_without_a_scale_down_window():
    phases = simulate(Random(0), 0.3, down_window="0s")
    assert max(len(changes(counts)) for _, counts in phases) > 30
