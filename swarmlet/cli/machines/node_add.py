"""``node add``: adds machines to the cluster, or replaces a lost node with one."""

from collections.abc import Sequence

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import current_context
from swarmlet.cli.common.options import NODE
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.risks import warn_of_lockouts
from swarmlet.cli.errors import CliError, UsageError
from swarmlet.cli.machines import removal, saved_context, ssh
from swarmlet.cli.machines.core import plan
from swarmlet.cli.machines.core.facts import NodeFacts
from swarmlet.cli.machines.enrolment import (
    INCOMPLETE,
    MACHINES,
    SKIP_TRAFFIC,
    check_encrypted_if_public,
    check_version,
    enrolling,
)
from swarmlet.cli.machines.machine import (
    Machine,
    closing_all,
    parse_nodes,
    run_on_each,
)
from swarmlet.cli.node.change import edit_node, set_spec
from swarmlet.cli.node.show import get_node
from swarmlet.client.dial import SshAddress
from swarmlet.model.json_types import Json
from swarmlet.model.reboots import PROGRESS


@click.command(epilog=example("swarmlet node add root@d", "swarmlet node add --replace a root@e"))
@click.option("--manager", is_flag=True, help="Join as managers, not as workers.")
@click.option(
    "--replace", "replaced", type=NODE, help="Remove a lost node; take its role and labels."
)
@click.option(
    "-f", "--force", is_flag=True, help="Even if the lost node has the only copy of some data."
)
@SKIP_TRAFFIC
@MACHINES
@pass_app
def add(
    app: App,
    destinations: tuple[str, ...],
    *,
    manager: bool,
    replaced: str | None,
    force: bool,
    skip_traffic_check: bool,
) -> None:
    """Install this version on machines over ssh, and join them to the cluster.

    MACHINE is USER@HOST, ssh://USER@HOST:PORT or a name from ~/.ssh/config. All machines are
    checked before any is changed. A machine that was removed from this cluster joins as a new
    node, and keeps its volumes. Repeat the command to finish an interrupted run.
    """
    if replaced == "" or (len(destinations) > 1 if replaced else force):
        raise UsageError("--replace needs a node and takes one machine, and --force needs it")
    read = app.client.get
    with enrolling(app, destinations) as run:
        nodes = parse_nodes(read("/nodes"))
        check_version(app, read)
        run.log_in()
        _check_before_copying(app, run.machines, nodes, replaced, force=force)
        if replaced:
            run.may_reset = lambda m: plan.is_replaced_itself(replaced, m.system, m.node, nodes)
        run.inspect()
        old = plan.find_replaced(replaced, run.machines[0].node, nodes) if replaced else None
        run.find_removed(nodes)
        run.check(read, [node for node in nodes if node != old])
        run.check_reach(read, nodes)
        if old:
            removal.check_losses(app, old, force=force)
        elif replaced:
            app.note(f"There is no other node {replaced}, so none is removed.")
        run.install()
        run.join(read, run.new if manager else [], {})
        run.verify(read)
        if context := current_context.selected_context(app):
            saved_context.remember(context, run.machines)
        others = [] if skip_traffic_check else _log_in_to_manager(app, run.machines)
        with closing_all(others):
            run.check_traffic(read, [*others, *run.machines], is_skipped=skip_traffic_check)
        if old:
            run.outcome = INCOMPLETE
            _take_place(app, run.machines[0], old, force=force)
    nodes = parse_nodes(read("/nodes"))
    app.note(f"\nWith {count_of(len(nodes), 'node')}, {plan.describe_quorum(nodes)}.")
    run.note_unchecked()
    warn_of_lockouts(app)
    if sum(bool(node.manager_address) for node in nodes) < 3 <= len(nodes):
        app.note("With three managers, one may fail: swarmlet node promote NODE")


def _check_before_copying(
    app: App,
    machines: Sequence[Machine],
    nodes: Sequence[plan.ClusterNode],
    replaced: str | None,
    *,
    force: bool,
) -> None:
    """Run the checks that need no swarmlet on the machines.

    All of them are repeated later. A machine that may be a node is left out, or an interrupted run
    could not be continued.
    """
    new = [machine for machine in machines if not plan.may_be_node(machine.system, nodes)]
    if not new:
        return
    old = plan.find_replaced(replaced, NodeFacts(), nodes) if replaced else None
    staying = [node for node in nodes if node != old]
    run_on_each(
        app, new, lambda m: plan.check_joinable(m.name, m.system.hostname, NodeFacts(), staying)
    )
    check_encrypted_if_public(app.client.get, nodes)
    if old and not force:
        removal.check_losses(app, old, force=False)


def _log_in_to_manager(app: App, machines: Sequence[Machine]) -> list[Machine]:
    """Log in to the context's manager for the traffic test, and return its machine in a list.

    The list is empty if it is one of ``machines``, or if the context has no ssh login for it.
    """
    node_id = app.client.node_id()
    if node_id in {machine.node.node_id for machine in machines}:
        return []
    context = current_context.selected_context(app)
    url = context.machines.get(node_id) if context else None
    address = ssh.parse_destination(url) if url else app.client.path
    if not isinstance(address, SshAddress):
        return []
    manager = Machine(app, address)
    try:
        manager.connect()
        manager.upload()
    except CliError as error:
        app.warn(error.message)
    if manager.node.node_id == node_id:
        return [manager]
    manager.close()
    return []


def _take_place(app: App, machine: Machine, old: plan.ClusterNode, *, force: bool) -> None:
    """Give a new node the labels and the role of an old one, then remove the old one."""
    former = get_node(app, old.id).spec
    labels = {k: v for k, v in former.labels.items() if k != PROGRESS.name}

    def inherit(spec: Json) -> bool:
        spec["Labels"] = labels | (spec.get("Labels") or {})
        return True

    edit_node(app, machine.node.node_id, inherit)
    if former.role == "manager":
        set_spec(app, machine.node.node_id, "Role", "manager")
        set_spec(app, old.id, "Role", "worker")
    removal.delete_node(app, old, force=force)
    machine.report(f"has the role and the labels of {old.hostname}, which was removed")
