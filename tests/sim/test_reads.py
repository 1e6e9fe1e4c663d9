"""How a leader confirms that it still leads before it answers a read."""

from tests.sim.lab import Lab, led


def ask(lab: Lab) -> tuple[float, set[str]]:
    """Begin a read at the leader; returns the time, and the members that it contacts."""
    lab.now += 0.01
    lab.cores["a"].request_quorum_check()
    return lab.now, {to for to, _ in lab.round("a").now}


def test_a_linearizable_read_contacts_only_a_majority_of_members():
    for members, needed in (("a", 0), ("abc", 1), ("abcde", 2)):
        lab = led(members)
        begun, contacted = ask(lab)
        lab.settle()
        assert len(contacted) == needed
        assert lab.cores["a"].last_quorum_contact() >= begun


def test_a_read_waits_for_a_silent_follower_only_until_the_next_heartbeat():
    lab = led("abc")
    _, contacted = ask(lab)
    lab.settle()
    (silent,) = contacted
    lab.isolate(silent)
    begun, _ = ask(lab)
    lab.settle()
    assert lab.cores["a"].last_quorum_contact() < begun
    lab.beat()
    assert lab.cores["a"].last_quorum_contact() >= begun
    begun, contacted = ask(lab)
    lab.settle()
    assert contacted == {"b", "c"} - {silent}
    assert lab.cores["a"].last_quorum_contact() >= begun


def test_a_lease_ends_before_another_member_can_be_elected():
    lab = led("abc")
    lab.beat()
    assert [core.has_lease(lab.now) for core in lab.cores.values()] == [True, False, False]
    assert not lab.cores["a"].has_lease(lab.now + 0.8 * lab.settings.election_min)


def test_a_leader_that_named_a_successor_has_no_lease():
    lab = led("abc")
    lab.beat()
    leader = lab.cores["a"]
    leader.start_transfer("b", until=lab.now + 1)
    lab.round("a")
    assert leader.is_leader
    assert not leader.has_lease(lab.now)
