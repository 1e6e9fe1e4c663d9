"""Goes through the stages of a change of encryption, on the leader. It is idle without one."""

from contextlib import suppress
from typing import Final

import trio

from swarmlet.control import encryption
from swarmlet.control.forwarding import cluster_encryption
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.diagnostics.feature import report_check
from swarmlet.features.diagnostics.node import NetworkChecker
from swarmlet.host.core import network_checks
from swarmlet.host.core.network_checks import CheckResult, CheckTarget, QueryFailure
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.api.network_checks import NetworkReport
from swarmlet.model.encryption import Encryption
from swarmlet.model.encryption_changes import SPREAD, EncryptionChange
from swarmlet.model.objects import Node, NodeCause, NodeState
from swarmlet.rpc.nodes import for_each_node
from swarmlet.runtime.pacing import compute
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.encryption import latest_change
from swarmlet.state.store import ChangeSet, StoreView

#: Seconds for which a stage waits for a node that has no session, and is not yet called down.
_RECONNECT: Final = 60.0

#: With more nodes, judging all pairs would hold up the leader's other work.
_FEW_NODES: Final = 20


class EncryptionLeader(LeaderTask):
    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._leader = leader
        self._node = node
        self._wakeup = Wakeup()
        #: What the step under way rests on, and the scope that ends it.
        self._step: tuple[EncryptionChange, Encryption, trio.CancelScope] | None = None

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        if self._step and self._step[:2] != (latest_change(view), cluster_encryption(view)):
            self._step[2].cancel()  # the new stage needs its own time to reach the nodes
        if change.of(view.encryption_changes):
            self._wakeup.set()

    async def run(self) -> None:
        while True:
            view = self._leader.replica.view
            change = latest_change(view)
            if change is None or not change.is_open:
                await self._wakeup.take()
                continue
            with trio.CancelScope() as scope, suppress(SwarmletError):
                self._step = change, cluster_encryption(view), scope
                await self._take_step(change, cluster_encryption(view))
            self._step = None

    async def _take_step(self, change: EncryptionChange, stage: Encryption) -> None:
        leader = self._leader
        await self._await_spread()
        is_checked = encryption.needs_tunnel_check(leader.replica.view, change)
        broken = await self._broken_tunnel() if is_checked else None
        view = leader.replica.view
        if (latest_change(view), cluster_encryption(view)) != (change, stage):
            return
        if broken:
            failure = f"{broken.where}: {broken.detail}"
            command = encryption.give_up(view, change, failure, broken.fix, leader.now())
        else:
            command = encryption.advance(view, change, leader.now())
        await leader.proposer.propose(command)

    async def _await_spread(self) -> None:
        """Wait for the present stage to reach the nodes, and longer while some are reconnecting.

        A node that has yet to find a new leader would otherwise fall two stages behind, and be cut
        off.
        """
        for _ in range(int(_RECONNECT / SPREAD)):
            all_listen = all(self._leader.format_of(node.id) for node in self._nodes() if node.up)
            await trio.sleep(SPREAD)
            if all_listen:
                return

    def _nodes(self) -> list[CheckTarget]:
        targets = map(_target, self._leader.replica.view.nodes())
        return [node for node in targets if node.up or node.heard]

    async def _broken_tunnel(self) -> CheckResult | None:
        failures: list[CheckResult] = []
        for _ in range(network_checks.TUNNEL_TRIES):
            nodes = self._nodes()
            failures = network_checks.tunnel_failures(nodes, await self._check(nodes))
            if not failures:
                return None
        return failures[0]

    async def _check(self, nodes: list[CheckTarget]) -> list[CheckResult]:
        checker = self._node.part(NetworkChecker)
        reports: dict[str, NetworkReport] = {}
        silent: dict[str, QueryFailure] = {}

        async def check(node_id: str) -> None:
            try:
                with trio.fail_after(network_checks.NODE_CHECK_TIMEOUT):
                    found = await checker.check(node_id, fix=False)
                reports[node_id] = report_check(node_id, found)
            except SwarmletError as error:
                silent[node_id] = QueryFailure(error.message, error.advice)
            except trio.TooSlowError:
                silent[node_id] = QueryFailure("it does not answer", "")

        await for_each_node([node.id for node in nodes if node.up], check)
        return await compute(
            lambda: network_checks.evaluate_network_checks(nodes, reports, silent),
            is_long=len(nodes) > _FEW_NODES,
        )


def _target(node: Node) -> CheckTarget:
    status = node.status
    return CheckTarget(
        node.id,
        node.display_name,
        status.addr,
        up=status.state is not NodeState.DOWN,
        heard=status.state is NodeState.READY or status.cause is NodeCause.HEARD_BY_OTHERS,
        manager=bool(node.manager_addr),
    )
