"""Copies of a dictionary that record their changed keys, so that a diff is cheap."""

from collections.abc import Collection, Mapping
from typing import TypeVar

from swarmlet.runtime.checkpoints import paced

K = TypeVar("K")
V = TypeVar("V")


class DictRevision(dict[K, V]):
    """A copy of ``base`` without ``removed`` and with ``updated``. Neither may change later."""

    def __init__(self, base: Mapping[K, V], removed: Collection[K], updated: Mapping[K, V]) -> None:
        super().__init__(base)
        for key in paced(removed):
            del self[key]
        self.update(updated)
        # A token stands for the base: a reference would keep all earlier revisions alive.
        self.token = object()
        self.base_token: object = base.token if isinstance(base, DictRevision) else None
        self.touched = (*removed, *updated)


def diff(old: Mapping[K, V], new: Mapping[K, V]) -> tuple[list[K], dict[K, V]]:
    """The keys that are gone, and the items that are new or have another value."""
    if old is new:
        return [], {}
    old_keys: Collection[K] = old
    new_keys: Collection[K] = new
    if (
        isinstance(old, DictRevision)
        and isinstance(new, DictRevision)
        and new.base_token is old.token
    ):
        old_keys = new_keys = new.touched
    elif old == new:
        return [], {}
    return (
        [key for key in paced(old_keys) if key not in new],
        {key: new[key] for key in paced(new_keys) if key in new and old.get(key) != new[key]},
    )
