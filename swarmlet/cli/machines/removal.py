"""``node rm``: remove a node from the cluster; ``--uninstall`` also cleans its machine.

The node's record is deleted last, so that a repeated command can finish an interrupted one.
"""

from collections.abc import Iterator
from contextlib import nullcontext, suppress
from typing import Final

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import current_context
from swarmlet.cli.common.loose_journals import warn_of_journals_on_node
from swarmlet.cli.common.options import YES
from swarmlet.cli.common.removal import note_removal
from swarmlet.cli.errors import CliError, DidNotConverge, UsageError
from swarmlet.cli.machines.core import plan
from swarmlet.cli.machines.core.plan import ClusterNode
from swarmlet.cli.machines.discovery import NodeFinder
from swarmlet.cli.machines.machine import (
    Machine,
    closing_all,
    cluster_node,
    connect_all,
    parse_nodes,
)
from swarmlet.cli.machines.ssh import parse_destination
from swarmlet.cli.node import reports
from swarmlet.cli.node.change import NODE_NAMES, set_spec, split_off_own_node, wait_until_drained
from swarmlet.cli.node.show import get_node
from swarmlet.client.api import quote_segment
from swarmlet.client.typed import decode, find
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model import older_texts
from swarmlet.model.access.grants import command_to_allow_managers
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListing, VolumeListQuery
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.notices import WriteReply
from swarmlet.model.reboots import GapKind, Outlook
from swarmlet.runtime.plain_text import one_line

_FORCE: Final = "--force goes on without that data, which stays on the machine's disk"
_FATE: Final = "tasks, logs and pushed images go; the engine with its images and volumes stays"


@click.command(epilog=example("swarmlet node rm wrk-2", "swarmlet node rm --uninstall mgr-3"))
@NODE_NAMES
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Even if the node is not down, or has the only copy of some data.",
)
@click.option("--uninstall", is_flag=True, help="Drain it, and remove swarmlet from it over ssh.")
@YES
@pass_app
def rm(app: App, node: tuple[str, ...], *, force: bool, uninstall: bool, yes: bool) -> None:
    """Remove nodes that have left or are down, also managers.

    --uninstall removes a running node. Its tasks and data move to other nodes, and its machine
    keeps only the engine with its volumes and images. Repeat it to finish an interrupted run.
    With USER@HOST in place of NODE, it also cleans a machine that was removed earlier.
    """
    if uninstall and len(node) > 1:
        raise UsageError("--uninstall takes one node")

    def remove(name: str) -> None:
        details = get_node(app, name)
        found = cluster_node(details)
        if details.spec.role == "manager" and details.status.state == "down":
            # The data is checked first: a refused removal must not leave the manager demoted.
            check_losses(app, found, force=force)
            _use_another_manager(app, found, parse_nodes(app.client.get("/nodes")))
            set_spec(app, found.id, "Role", "worker")
            app.note(f"Now {plan.describe_quorum(parse_nodes(app.client.get('/nodes')))}.")
        elif force:
            check_losses(app, found, force=True)
        sites = reports.visitors(app, found.id).lines()
        delete_node(app, found, force=force)
        for line in sites:
            app.warn(f"the removal of {name} {line}")
        app.out(name)
        note_removal(app, "node", name, found.hostname or found.id, found.id)

    if uninstall:
        _take_out(app, node[0], force=force, yes=yes)
    else:
        others, own = split_off_own_node(app, node)
        for_each_name(app, [*others, *own], remove)


def delete_node(app: App, node: ClusterNode, *, force: bool) -> None:
    answer = app.client.delete(f"/nodes/{quote_segment(node.id)}", {"force": str(int(force))})
    for warning in decode(answer, WriteReply).texts:
        app.warn(warning)
    current_context.record_role(app, node.id, None)


def check_losses(app: App, node: ClusterNode, *, force: bool) -> None:
    """Raise FailedPrecondition if only this node has some data; with ``force``, warn of it."""
    losses = [loss.message for loss in reports.volume_losses(app, node.id)]
    if not (force and node.is_ready):  # such a node hands its images over during the removal
        losses += (loss.message for loss in reports.image_losses(app, node.id))
    if losses and not force:
        raise _would_lose(node, losses)
    for loss in losses:
        app.warn(f"{loss}; that data leaves the cluster with it")


def _would_lose(node: ClusterNode, losses: list[str]) -> FailedPrecondition:
    remedy = "swarmlet volume move VOLUME NODE takes a volume along"
    if not node.is_ready:
        remedy = "start it again, or use a copy or a backup as swarmlet status says"
    later = "if the machine joins again, swarmlet volume ls shows how to use its volumes"
    return FailedPrecondition("; ".join(losses), advice=f"{remedy}; {_FORCE}; {later}")


def _take_out(app: App, reference: str, *, force: bool, yes: bool) -> None:
    """Uninstall swarmlet from a machine. If it is a node, drain, demote and remove that."""
    nodes = parse_nodes(app.client.get("/nodes"))
    finder = NodeFinder(app, nodes)
    outcome = "Nothing was changed."
    with closing_all(finder.opened):
        try:
            machine, node = _log_in(app, finder, reference, nodes)
            if node:
                _check_managers(app, node, nodes)
                _show_stakes(app, node, nodes, force=force)
                warn_of_journals_on_node(app, node.id)
            app.note(f"{machine.name}: {_FATE}")
            app.confirm(f"This removes swarmlet from {machine.name}.", assume_yes=yes)
            if node and node.is_ready:
                name = plan.unique_name(node, nodes)
                outcome = f"Repeat the command, or keep the node: swarmlet node activate {name}"
                set_spec(app, node.id, "Availability", "drain")
                with suppress(DidNotConverge) if force else nullcontext():
                    wait_until_drained(app, name, None, patient=False)
                check_losses(app, node, force=force)
            outcome = "Repeat the command to continue."
            if node:
                set_spec(app, node.id, "Role", "worker")
            machine.repair(allow_older=True)  # only a daemon can undo its changes to the machine
            machine.request("uninstall")
            machine.report("swarmlet was removed")
            if node:
                delete_node(app, node, force=True)
        except SwarmletError as error:
            error.outcome = outcome
            raise
    app.out(reference)


def _check_managers(app: App, node: ClusterNode, nodes: list[ClusterNode]) -> None:
    """Refuse a manager that the cluster needs, and send the next requests to another one."""
    if node.is_reachable and _other_managers(node, nodes):
        plan.check_quorum_without(node, nodes)
    _use_another_manager(app, node, nodes)


def _other_managers(node: ClusterNode, nodes: list[ClusterNode]) -> list[str]:
    return [n.hostname for n in nodes if n.manager_address and n.id != node.id]


def _use_another_manager(app: App, node: ClusterNode, nodes: list[ClusterNode]) -> None:
    """Switch to another manager if this command is connected to the one that it removes.

    Once demoted, that node would refuse the rest. Even a manager listed as down may still answer.
    """
    if app.client.node_id() != node.id:
        return
    others = _other_managers(node, nodes)
    if not others:
        raise FailedPrecondition(
            f"{node.hostname} is the only manager",
            advice="first run swarmlet node promote NODE; to delete the whole cluster, run sudo "
            f"swarmlet uninstall --force on {node.hostname}",
        )
    if len(app.addresses) == 1:
        raise CliError(
            f"this command reaches the cluster only through {node.hostname}",
            advice=f"use another manager: swarmlet -H ssh://USER@{others[0]} node rm …",
        )
    app.use_only([address for address in app.addresses if address != app.path])


def _show_stakes(app: App, node: ClusterNode, nodes: list[ClusterNode], *, force: bool) -> None:
    """Print what the removal does to data and services. Refuse it if a service cannot move."""
    lines: list[str] = []
    if node.is_ready:
        outlook = reports.reboot_outlook(app, node.id) or Outlook()
        stuck = [
            stack
            for stack in sorted(outlook.stacks_without_worker)
            if any(name.startswith(f"{stack}_") for name in outlook.staying)
        ]
        if stuck and not force:
            raise _last_worker(node, stuck)
        if outlook.staying and not force:
            raise FailedPrecondition(
                f"data or constraints keep {', '.join(sorted(outlook.staying))} on {node.hostname}",
                advice="move the data with swarmlet volume move VOLUME NODE (a service without a "
                "volume policy first needs swarmlet service update --volume-policy move SERVICE), "
                f"or change the constraints; {_FORCE}",
            )
        losses = reports.volume_losses(app, node.id)
        orphaned = [loss.message for loss in losses if loss.orphaned]
        if orphaned and not force:  # after the drain, services would have moved for nothing
            raise _would_lose(node, orphaned)
        copied = [loss.message for loss in losses if not loss.orphaned]
        copied += (loss.message for loss in reports.image_losses(app, node.id))
        lines += (f"{loss}, until the drain has copied it" for loss in copied)
        lines += _effects_of_drain(app, node, outlook)
    else:
        # No drain can save the data of a node that is down.
        check_losses(app, node, force=force)
    lines += reports.visitors(app, node.id).lines()
    if node.manager_address:
        lines.append(f"without it, {plan.describe_quorum([n for n in nodes if n != node])}")
    for line in lines:
        app.note(one_line(f"{node.hostname}: {line}"))


def _last_worker(node: ClusterNode, stacks: list[str]) -> FailedPrecondition:
    grants = " && ".join(map(command_to_allow_managers, stacks))
    return FailedPrecondition(
        f"no other worker can take the tasks of {', '.join(stacks)} from {node.hostname}",
        why="a deployer's tasks do not run on managers",
        advice=f"add or activate another worker, or allow managers: {grants}",
    )


def _effects_of_drain(app: App, node: ClusterNode, outlook: Outlook) -> Iterator[str]:
    for name in sorted(outlook.staying):
        yield f"{name} stops, or starts without its data"
    for gap in _gaps_of_removal(outlook):
        yield f"interrupts {gap}"
    for name in sorted(outlook.moved_by_drain):
        yield f"interrupts {name}, while its data moves"
    yield from outlook.waiting
    yield from outlook.warnings
    if names := _volumes_left_behind(app, node):
        yield f"these volumes leave the cluster with it: {', '.join(names)}"


def _gaps_of_removal(outlook: Outlook) -> list[str]:
    """The interruptions of a reboot, except those that last until the node is back.

    A removed node does not come back, so such a line would promise an end that never comes.
    """
    if outlook.gaps:
        return [gap.text for gap in outlook.gaps if gap.kind != GapKind.UNTIL_RETURN]
    is_until_return = older_texts.is_gap_until_return
    return [text for text in outlook.interrupted if not is_until_return(text)]


def _volumes_left_behind(app: App, node: ClusterNode) -> list[str]:
    """The named volumes and copies on a node that no drain moves, each with its role."""
    listing = find(app.client, LIST_VOLUMES, VolumeListQuery()) or VolumeListing()
    names = []
    for volume in listing.volumes:
        is_anonymous = ENGINE_ID.match(volume.name)
        is_moved = volume.role == "primary" and volume.services
        if volume.node_id == node.id and not is_moved and not is_anonymous:
            names.append(f"{volume.name} ({volume.role})")
    return sorted(names)


def _log_in(
    app: App, finder: NodeFinder, reference: str, nodes: list[ClusterNode]
) -> tuple[Machine, ClusterNode | None]:
    """Return the machine of a node or a login, and its node, unless that was removed earlier."""
    if "@" in reference or reference.startswith("ssh://"):
        machine = finder.open(parse_destination(reference))
        connect_all(app, [machine])
        machine.upload()
        facts = machine.node
        if not facts.has_state:  # an interrupted run may have left the node's record
            down = (n for n in nodes if n.hostname == machine.system.hostname and not n.is_ready)
            return machine, next(down, None)
        own = next((n for n in nodes if n.id == facts.node_id), None)
        if not own and not plan.was_removed(facts, nodes):
            raise plan.foreign_node(machine.name)
        return machine, own
    way = "name the machine by its login: swarmlet node rm --uninstall USER@HOST"
    try:
        node = cluster_node(get_node(app, reference))
        machine = finder.find([node], [])[node.id]
    except SwarmletError as error:
        error.advice = f"{way}; if the machine is gone, leave out --uninstall"
        raise
    machine.upload()
    if machine.node.node_id not in {"", node.id}:
        raise CliError(
            f"{machine.name} is not the node {node.id}, though it has its host name",
            advice=f"{way}; or leave out --uninstall",
        )
    return machine, node
