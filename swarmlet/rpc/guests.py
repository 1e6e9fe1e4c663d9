"""Connections that end when the node at their other end loses its right to them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio


class ConnectionRegistry:
    """The connections that are served now, by node."""

    def __init__(self) -> None:
        self._scopes: dict[str, set[trio.CancelScope]] = {}

    @contextmanager
    def admit(self, node_id: str) -> Iterator[None]:
        """Serve a node inside; what is inside is cancelled when the node may not stay."""
        with trio.CancelScope() as scope:
            self._scopes.setdefault(node_id, set()).add(scope)
            try:
                yield
            finally:
                self._scopes[node_id].discard(scope)
                if not self._scopes[node_id]:
                    del self._scopes[node_id]

    def retain(self, may_stay: Callable[[str], bool]) -> None:
        """End the connections of all other nodes."""
        for node_id, scopes in self._scopes.items():
            if not may_stay(node_id):
                for scope in scopes:
                    scope.cancel()
