"""Notifications in the simulated cluster, whose leader is lost again and again."""

from itertools import pairwise

from tests.sim.cluster.night import simulate_night


def test_each_problem_and_each_end_is_reported_once():
    night = simulate_night(1, 60.0)
    assert night.checks.failure is None
    assert night.received == night.expected
    assert len(night.expected) >= 5
    assert night.counts["lost leader"] >= 3
    assert night.counts["repeated message"] <= (
        night.counts["leader lost before it stored a delivery"] + night.counts["lost leader"]
    )
    problems = [problem for message in night.messages.values() for problem in message["Problems"]]
    assert next(p for p in problems if p["Object"] == "pinned0")["Reason"].startswith("node n4 is")
    assert max(after - before for before, after in pairwise(night.heartbeats)) < 120
