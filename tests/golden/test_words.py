"""Nodes of a release understand those of today: words that were said once stay what they are."""

from tests.golden.words import FILE, spoken

KNOWN = frozenset(FILE.read_text().splitlines())


def test_no_word_of_a_release_is_given_up():
    assert spoken().keys() >= KNOWN


def test_nothing_new_must_be_said_in_what_a_release_says():
    """Its nodes do not say it."""
    needed = {word for word, must in spoken().items() if must}
    assert [word for word in needed - KNOWN if word.rpartition(".")[0] in KNOWN] == []
