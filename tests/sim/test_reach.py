"""Members that nobody can dial: they take part, and another one leads if there is one."""

import pytest

from tests.sim.lab import Lab, led

#: Heartbeats in which a leader is replaced that others cannot dial any more.
SOON = 8


def close(lab: Lab, member: str, *, to: str = "", noticed: bool = True) -> None:
    """Nobody (or not these) can dial a member now; its own streams to the others stand.

    If that is not ``noticed``, those that it was dialled on look whole to it.
    """
    for other in to or set(lab.cores) - {member}:
        lab.cores[other].set_time(lab.now)
        lab.cores[other].set_streams(member, dials=False, dialled=True)
        lab.cores[member].set_streams(other, dials=True, dialled=not noticed)


def lose(lab: Lab, member: str) -> None:
    """A member is off: so are its streams."""
    del lab.cores[member]
    for core in lab.cores.values():
        core.set_time(lab.now)
        core.set_streams(member, dials=False, dialled=False)


def leader(lab: Lab) -> str:
    return "".join(i for i, core in lab.cores.items() if core.is_leader)


@pytest.mark.parametrize("noticed", [True, False])
@pytest.mark.parametrize("ids", ["ab", "abc", "abcde"])
def test_a_leader_that_nobody_can_dial_hands_over(ids, *, noticed):
    """With all that it committed, and once: the next one leads on."""
    lab = led(ids)
    close(lab, "a", noticed=noticed)
    lab.beat(SOON)
    after, term = leader(lab), lab.cores["a"].term
    assert after in set(ids) - {"a"}
    lab.put(after, 2)
    lab.beat(50)
    assert (leader(lab), lab.cores["a"].term) == (after, term)
    assert lab.values("a") == {"k": 2}


def test_a_leader_that_most_can_dial_leads_on():
    """One way that is closed is no reason."""
    lab = led("abc")
    term = lab.cores["a"].term
    close(lab, "a", to="b")
    lab.beat(50)
    assert (leader(lab), lab.cores["a"].term) == ("a", term)


def test_a_leader_leads_on_where_no_other_can_be_dialled():
    """All streams are its own: each other one could be dialled by nobody but this one."""
    lab = led("abcde")
    close(lab, "a")
    for one in "bcde":
        for other in set("bcde") - {one}:
            lab.cores[one].set_streams(other, dials=False, dialled=False)
            lab.cut.add((one, other))
    term = lab.cores["a"].term
    lab.beat(50)
    assert (leader(lab), lab.cores["a"].term) == ("a", term)


def test_a_lost_leader_is_followed_by_one_that_can_be_dialled():
    """Also if another would have been first to campaign."""
    lab = led("abc")
    close(lab, "c")
    lab.beat(SOON)
    lose(lab, "a")
    term = lab.cores["b"].term
    lab.cores["b"].deadline += 1
    lab.beat(20)
    assert (leader(lab), lab.cores["b"].term) == ("b", term + 1)


def test_what_only_a_member_has_that_nobody_can_dial_is_not_lost():
    """It must lead first, and hands over then."""
    lab = led("abc")
    close(lab, "c")
    lab.cut |= {("a", "b"), ("b", "a")}
    lab.put("a", 2)
    lab.beat(2)
    assert (lab.values("b"), lab.values("c")) == ({"k": 1}, {"k": 2})
    lose(lab, "a")
    lab.beat(20)
    assert (leader(lab), lab.values("b")) == ("b", {"k": 2})
