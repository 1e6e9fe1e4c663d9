"""Differences between dictionaries, with and without a shortcut."""

import itertools

from hypothesis import given
from hypothesis import strategies as st
from swarmlet.net.plan.revisions import DictRevision, diff

keys = st.sampled_from("abcde")


@given(st.lists(st.tuples(st.sets(keys), st.dictionaries(keys, st.integers(0, 2))), max_size=4))
def test_the_diff_of_any_two_revisions_equals_the_diff_of_their_items(changes):
    versions = [{"a": 0}]
    for removed, updated in changes:
        base = versions[-1]
        versions.append(DictRevision(base, removed & base.keys(), updated))
        assert versions[-1] == {k: v for k, v in base.items() if k not in removed} | updated
    for old, new in itertools.product(versions, repeat=2):
        gone, updated = diff(old, new)
        assert sorted(gone) == sorted(old.keys() - new.keys())
        assert updated == dict(new.items() - old.items())
