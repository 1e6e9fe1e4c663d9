"""The steps of ``setup --restore`` for machines that have outlived their cluster's managers."""

from collections.abc import Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import POLL
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines import restore
from swarmlet.cli.machines.core.plan import is_newer
from swarmlet.cli.machines.machine import Machine, run_on_each
from swarmlet.client.api import quote_segment

#: Seconds after which a daemon that has no leader says so.
_NOTICES_WITHIN: Final = 5.0


def find(app: App, machines: Sequence[Machine], *, is_rehearsal: bool) -> list[Machine]:
    """The machines that are nodes of a cluster without a manager. Raises CliError.

    It comes before the installation, which would restart the daemons of a cluster that runs.
    """
    for machine in machines:
        if machine.node.is_locked:
            swarmlet = f"swarmlet -H '{machine.url}'"
            raise CliError(
                f"{machine.name} is a locked manager, and has newer state than a backup",
                advice=f"{swarmlet} unlock; if the key is lost or the state is damaged, delete "
                f"that and its stored images, and repeat this command: {swarmlet} leave --force",
            )
        if machine.node.is_manager and _fails(machine, "quorum"):
            raise CliError(
                f"{machine.name} is a manager, and has newer state than a backup",
                advice="start the other managers; if they are lost for good: swarmlet -H "
                f"'{machine.url}' init --force-new-cluster",
            )
    # An interrupted run has made a manager, and some machines may have joined it.
    managed = {machine.node.cluster_id for machine in machines if machine.node.is_manager}
    found = [m for m in machines if m.node.is_member and m.node.cluster_id not in managed]
    for machine in found:
        if is_rehearsal:
            raise CliError(
                f"{machine.name} is a node of a cluster, and a rehearsal must not harm that",
                advice="name only empty machines",
            )
        if not _misses_its_managers(app, machine):
            raise CliError(
                f"{machine.name} is a node of a cluster whose manager answers",
                advice="if an earlier run of this command has made that manager, name it too; to "
                "restore one volume: swarmlet volume restore VOLUME",
            )
    return found


def _misses_its_managers(app: App, machine: Machine) -> bool:
    # Release 0.1 does not say. Its successor checks it again before the node gives anything up.
    if is_newer("0.2.0", machine.node.version):
        return True
    deadline = app.monotonic() + _NOTICES_WITHIN  # its daemon may have been started just now
    while not _fails(machine, "membership"):
        if app.monotonic() >= deadline:
            return False
        app.sleep(POLL)
        machine.check()
    return True


def _fails(machine: Machine, check: str) -> bool:
    return any(problem.check == check for problem in machine.node.problems)


def members(machines: Sequence[Machine]) -> dict[str, dict[str, str]]:
    """The host names of the machines that have a cluster's state, by cluster ID and node ID."""
    found: dict[str, dict[str, str]] = {}
    for machine in machines:
        facts = machine.node
        if facts.cluster_id:
            nodes = found.setdefault(facts.cluster_id, {})
            nodes[facts.node_id or facts.damaged_id] = machine.system.hostname
    return found


def require_of(survivors: Sequence[Machine], cluster_id: str) -> None:
    """Raise CliError if a surviving machine belongs to another cluster than the backup."""
    for machine in survivors:
        if machine.node.cluster_id != cluster_id:
            raise CliError(
                f"{machine.name} is a node of another cluster than the one in this backup",
                advice="name that cluster's backup; or end the machine's tasks and delete its "
                f"state: swarmlet -H '{machine.url}' leave --force",
            )


def leave_lost_cluster(app: App, manager: Machine, survivors: Sequence[Machine]) -> None:
    """Make surviving machines leave the lost cluster, so they can join the restored one.

    They stop their tasks, and keep their data.
    """
    cluster_id = restore.read_status(manager).lost_cluster_id
    require_of(survivors, cluster_id)

    def leave(machine: Machine) -> None:
        machine.call_api("POST", f"/swarm/leave?lost={quote_segment(cluster_id)}")
        machine.check()
        machine.report("left the lost cluster, and keeps its volumes and images")

    run_on_each(app, survivors, leave)
