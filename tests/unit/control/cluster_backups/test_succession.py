"""Which cluster a place belongs to."""

from types import SimpleNamespace

import pytest
from swarmlet.control.cluster_backups import succession
from swarmlet.model.cluster_backups.layout import SavedState


def states(writers):
    """States at the times 10, 20 and so on. "b1" is the cluster b in generation 1."""
    return [
        SavedState(f"s{number}", number * 10, writer[0], {}, int(writer[1:] or 0))
        for number, writer in enumerate(writers.split(), start=1)
    ]


def cluster(ident, born_at=0, recovered_from=""):
    return SimpleNamespace(
        cluster=SimpleNamespace(id=ident),
        recovery=SimpleNamespace(cluster_id=recovered_from) if recovered_from else None,
        nodes=lambda: [SimpleNamespace(created_at=born_at)],
    )


@pytest.mark.parametrize(
    ("writers", "latest"),
    [("a a", "s2"), ("a b a", "s2"), ("a b a b a", "s4"), ("a a1 a1 a", "s3"), ("a2 b", "s2")],
)
def test_a_restore_ignores_backups_that_a_replaced_cluster_has_made_later(writers, latest):
    assert succession.latest(states(writers)).id == latest


@pytest.mark.parametrize(
    ("view", "generation", "writers", "is_replaced"),
    [
        (cluster("a"), 0, "", False),
        (cluster("a"), 1, "a a", False),
        (cluster("a"), 0, "a a1 a", True),
        (cluster("a", born_at=99), 5, "a b a", True),
        (cluster("b"), 0, "a b a", False),
        # Before its first backup, while the lost cluster has returned; also with a slow clock.
        (cluster("b", born_at=15), 0, "a a", False),
        (cluster("b", born_at=5, recovered_from="a"), 0, "a a", False),
        # It was lost before its first backup, or its states were removed.
        (cluster("b", born_at=15, recovered_from="a"), 0, "a c", True),
        (cluster("a"), 0, "b", True),
    ],
)
def test_only_the_cluster_that_last_began_using_a_backup_location_may_keep_using_it(
    view, generation, writers, is_replaced
):
    assert bool(succession.successor(view, generation, states(writers))) == is_replaced
