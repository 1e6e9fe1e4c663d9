"""Parts of the store: tables of named objects, and which changes count as edits by users."""

from collections.abc import Callable, Iterable
from typing import Generic, Protocol, TypeVar

import msgspec

from swarmlet.model.objects import Cluster, Config, Node, Secret
from swarmlet.state import formats

_S = TypeVar("_S", Secret, Config)
_C_co = TypeVar("_C_co", Secret, Config, covariant=True)


# --- tables -------------------------------------------------------------------------------------


class NameIndex(msgspec.Struct):
    """Who has which name. DNS knows no letter case, so names that differ in nothing else are taken.

    Up to format 5 they were not: what is there since then keeps its name.
    """

    owners: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    alike: dict[str, set[str]] = msgspec.field(default_factory=dict[str, set[str]])

    def owner(self, name: str) -> str | None:
        """The identifier of the object of exactly that name."""
        return self.owners.get(name)

    def conflict(self, name: str, level: int) -> str:
        """The name that keeps a new object from having this one in a format; "" if it is free."""
        if name in self.owners:
            return name
        return min(self.alike.get(name.lower(), ()), default="") if level >= formats.V0_2 else ""

    def reserve(self, name: str, ident: str) -> None:
        """Note whose name it is."""
        self.owners[name] = ident
        self.alike.setdefault(name.lower(), set()).add(name)

    def release(self, name: str) -> None:
        """Nobody has the name any more."""
        del self.owners[name]
        variants = self.alike[name.lower()]
        variants.discard(name)
        if not variants:
            del self.alike[name.lower()]


class TableView(Protocol[_C_co]):
    """The read-only face of a table."""

    def get(self, ident: str) -> _C_co | None:
        """The object of that identifier."""
        ...

    def by_name(self, name: str) -> _C_co | None:
        """The object of that name."""
        ...

    def all(self) -> Iterable[_C_co]:
        """All objects."""
        ...


class NamedTable(Generic[_S]):
    """The table. Only :mod:`swarmlet.state.fsm` and snapshots write to it.

    ``on_write`` is told of each object as it was and as it is; None: not there.
    """

    def __init__(self, on_write: Callable[[_S | None, _S | None], None]) -> None:
        self._on_write: Callable[[_S | None, _S | None], None] = on_write
        self._objects: dict[str, _S] = {}
        self.names = NameIndex()

    def get(self, ident: str) -> _S | None:
        """See :class:`TableView`."""
        return self._objects.get(ident)

    def by_name(self, name: str) -> _S | None:
        """See :class:`TableView`."""
        ident = self.names.owner(name)
        return None if ident is None else self._objects[ident]

    def all(self) -> Iterable[_S]:
        """See :class:`TableView`."""
        return self._objects.values()

    def put(self, new: _S) -> None:
        """Insert or replace an object; it keeps its name."""
        self._on_write(self._objects.get(new.id), new)
        self._objects[new.id] = new
        self.names.reserve(new.spec.name, new.id)

    def delete(self, ident: str) -> None:
        """Remove an object."""
        old = self._objects.pop(ident)
        self.names.release(old.spec.name)
        self._on_write(old, None)

    def ordered(self) -> list[_S]:
        """All objects, in the snapshot's order."""
        return [self._objects[k] for k in sorted(self._objects)]


# --- edits --------------------------------------------------------------------------------------
# What people decide about the cluster and its nodes, as opposed to what managers note there.
#
# Versions grow with both. But a change that somebody asks for conflicts only with other people's
# changes, never with a note.


def is_edit(old: Node | Cluster | None, new: Node | Cluster) -> bool:
    """Whether it takes a person to make ``new`` of ``old``."""
    if isinstance(old, Cluster) and isinstance(new, Cluster):
        return _choices(old) != _choices(new) or _are_tokens_rotated(old, new)
    return old is None or old.spec != new.spec


def _choices(cluster: Cluster) -> object:
    """What people decide about the cluster.

    A rotation of the CA goes on by itself: only its end is somebody's choice. Clients of the API
    are objects of their own to people.
    """
    return cluster.spec, cluster.unlock_key, (cluster.next_ca or cluster.root_ca).cert


def _are_tokens_rotated(old: Cluster, new: Cluster) -> bool:
    """Another CA brings other tokens: nobody asked for those."""
    return old.tokens != new.tokens and old.root_ca == new.root_ca
