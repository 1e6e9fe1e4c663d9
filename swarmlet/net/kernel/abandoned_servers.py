"""Resets the servers whose clients were reset while their node was lost, once that node is back.

Otherwise a database would keep those sessions for hours, with their transactions and locks.

A reset needs the connection's sequence number, which the server tells in its answer to a SYN
(RFC 9293, 3.10.7.4). The rules note each such probe, and turn the answer into a reset.
"""

import socket
from collections import defaultdict
from collections.abc import Callable, Container, Sequence

import trio

from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import ConnectionTuple
from swarmlet.net.kernel.stale_flows import PROBE_PAUSES, SYN, lost_nodes, send_probes
from swarmlet.net.plan.planner import ForwardingPlan
from swarmlet.runtime.checkpoints import paced


class AbandonedServers:
    """The servers' ends of the connections that this node has reset, by their nodes' numbers."""

    def __init__(self) -> None:
        self._ends = defaultdict[int, list[ConnectionTuple]](list)

    def remember(self, plan: ForwardingPlan, ends: Sequence[ConnectionTuple]) -> None:
        """``plan`` is the last one in which the servers were live."""
        if not ends:
            return
        tasks = paced(plan.tables.tasks.values())
        nodes = {each.address: task.node for task in tasks for each in task.attachments}
        for end in ends:
            if node := nodes.get(_address_of(end)):
                self._ends[node].append(end)

    def take_returned(self, plan: ForwardingPlan) -> list[ConnectionTuple]:
        """Forget and return the ends on nodes that are no longer lost."""
        if not self._ends:
            return []
        returned = self._ends.keys() - lost_nodes(plan)
        return [end for node in returned for end in self._ends.pop(node)]


async def reset_servers(
    commands: CommandRunner, ends: Sequence[ConnectionTuple], live: Callable[[], Container[str]]
) -> None:
    """Probe several times, since the returned node may need a while to get its records."""
    for pause in PROBE_PAUSES:
        await trio.sleep(pause)
        # There is no route to a dead task, so its probe would leave by the host's own network.
        await send_probes(commands, [end for end in ends if _address_of(end) in live()], SYN)


def _address_of(end: ConnectionTuple) -> str:
    """The server's address. In the tuple of its replies, that is in the field ``client``."""
    return socket.inet_ntoa(end.client)
