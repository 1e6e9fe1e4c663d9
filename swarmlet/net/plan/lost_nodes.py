"""Compares two forwarding plans to find the connections to reset, and the idle ones to probe."""

from collections.abc import Container
from typing import NamedTuple

from swarmlet.model.forwarding import ForwardingTables, Reachability
from swarmlet.net.plan.planner import ForwardingPlan, newly_dead_addresses
from swarmlet.runtime.checkpoints import paced


class Losses(NamedTuple):
    """The tasks and nodes whose connections must end after a change of the forwarding plan.

    ``tasks`` maps each task's address to the number of its node.
    """

    tasks: dict[str, int]
    nodes: set[int]


def lost_nodes(tables: ForwardingTables) -> set[int]:
    """The numbers of the other nodes that are lost, even if they may soon return."""
    lost = {peer.number for peer in tables.peers.values() if peer.reach is Reachability.LOST}
    return lost - {tables.me}


def new_losses(old: ForwardingPlan, new: ForwardingPlan) -> Losses:
    """The tasks and nodes that a new forwarding plan gives up as lost for good.

    Tasks that merely stop close their own connections.
    """
    if old.tables.peers is new.tables.peers and old.live is new.live:
        return Losses({}, set())
    lost = lost_nodes(new.tables)
    if not old.tables.me:
        # Without this, nobody would be told of a node that was lost while the daemon was stopped.
        addresses = task_nodes(new.tables, lost)
        dead = {address: node for address, node in addresses.items() if address not in new.live}
        return Losses(dead, lost - _expected(new.tables))
    expected = _expected(old.tables)
    given_up = expected - _expected(new.tables)
    # A task of an awaited node may be given up at any time, not only together with its node.
    addresses = task_nodes(old.tables, given_up | (lost & expected))
    died = newly_dead_addresses(old, new) if addresses else ()
    return Losses({a: addresses[a] for a in died if a in addresses}, given_up)


def returned_nodes(old: ForwardingTables, new: ForwardingTables) -> set[int]:
    """The nodes that are reachable again, and may have lost their ends of connections."""
    is_new_session = old.session != new.session
    if old.peers is new.peers and not is_new_session:
        return set()
    ready = {peer.number for peer in new.peers.values() if peer.reach is Reachability.READY}
    # A node never hears that it was lost itself, and that the others have ended its connections.
    if is_new_session:
        return ready - {new.me}
    silent = {peer.number for peer in old.peers.values() if peer.may_be_stalled}
    return (ready & silent) - {new.me}


def task_nodes(tables: ForwardingTables, nodes: set[int]) -> dict[str, int]:
    """The addresses of the tasks on these nodes, each with its node's number."""
    if not nodes:
        return {}
    tasks = (task for task in paced(tables.tasks.values()) if task.node in nodes)
    return {attachment.address: task.node for task in tasks for attachment in task.attachments}


def local_addresses(plan: ForwardingPlan) -> Container[str]:
    """The addresses of this node's tasks."""
    return {address for task in plan.parts.whole.local.values() for address in task.values()}


def _expected(tables: ForwardingTables) -> set[int]:
    """The other nodes that answer, or may soon answer again."""
    awaited = {peer.number for peer in tables.peers.values() if peer.awaited}
    others = {peer.number for peer in tables.peers.values()} - {tables.me}
    return others - (lost_nodes(tables) - awaited)
