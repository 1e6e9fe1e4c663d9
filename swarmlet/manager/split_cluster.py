"""Detects and reports a cluster that has split in two.

A split follows ``init --force-new-cluster`` if a majority of the old managers returns and cannot
reach the survivor (docs/design/consensus.md). Each side has changes that the other lacks, and only
an operator can choose between them. Until then, no manager of one side may become a worker of the
other, because it would discard its state.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from swarmlet.errors import NotAllowed
from swarmlet.manager.replica import Replica
from swarmlet.rpc.listener import ConnectionRegistry, RemoteNode
from swarmlet.runtime import log
from swarmlet.runtime.polling import poll_until
from swarmlet.state.lookup import node_name

# Seconds between checks for a split.
CHECK_EVERY: Final = 1.0

WAY_OUT: Final = (
    "choose the cluster that stays; on each manager of the other cluster, run swarmlet leave "
    "--force and join again (changes that only the other cluster has are lost)"
)


class SplitClusterSource(Protocol):
    """The part of a Raft member that reports a split cluster."""

    def split_peers(self) -> list[str]:
        """The managers on the other side of a split that made contact recently."""

    @property
    def forced_new_cluster(self) -> bool:
        """Whether this member continued alone with ``init --force-new-cluster``."""

    @property
    def removed(self) -> bool:
        """Whether this member was notified of its removal."""


class SplitClusterDetector:
    def __init__(self, replica: Replica, member: SplitClusterSource) -> None:
        self._replica = replica
        self._member = member
        self._agents = ConnectionRegistry()

    def describe(self) -> str:
        """A description of the split and its remedy, for operators; "" if there is no split."""
        rival_ids = self._member.split_peers()
        if not rival_ids:
            return ""
        names = ", ".join(node_name(self._replica.view, ident) for ident in rival_ids)
        own = "this manager"
        alone, rest = (own, names) if self._member.forced_new_cluster else (names, own)
        summary = (
            f"{alone} continued alone (init --force-new-cluster), and {rest} continued without it"
        )
        return (
            f"there are two clusters, each with changes that the other lacks: {summary}; {WAY_OUT}"
        )

    def _is_same_cluster(self, node_id: str) -> bool:
        return node_id not in self._member.split_peers()

    def refuse(self, caller: RemoteNode) -> None:
        """Raise NotAllowed for a manager of the other cluster."""
        if not self._is_same_cluster(caller.node_id):
            raise NotAllowed(
                f"node {caller.node_id} is a manager of another cluster, which separated from "
                "this one"
            )

    @contextmanager
    def admit(self, caller: RemoteNode) -> Iterator[None]:
        """Guard an agent's session: refuse or cancel it if its node manages the other cluster."""
        self.refuse(caller)
        with self._agents.admit(caller.node_id):
            yield

    async def watch(self) -> None:
        """Log a split once and disconnect the other side's managers, until cancelled."""
        warned = False
        while True:
            if self._member.split_peers() and not warned:
                log.error("split-cluster-detected", reason=self.describe())
                warned = True
            if warned:
                self._agents.retain(self._is_same_cluster)
            await poll_until(self._member.split_peers, period=CHECK_EVERY)
