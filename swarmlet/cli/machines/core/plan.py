"""Decides which machines may become nodes, their roles, and the order of an upgrade."""

import re
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations
from typing import Final, NamedTuple

from swarmlet.cli.machines.core.facts import NodeFacts, SystemFacts
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.host.core.checks import HostCheckResult
from swarmlet.model.networks import DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT
from swarmlet.model.reboots import Reboot
from swarmlet.model.tunnels import lane_ports

#: From this number of machines on, a cluster gets five managers.
_FIVE_MANAGERS_FROM: Final = 8

#: The checks that a node must pass before and after its upgrade. Others must only not get worse.
_VITAL_CHECKS: Final = frozenset({"daemon", "engine", "membership", "quorum", "autolock", "disk"})


class ClusterPorts(NamedTuple):
    """The TCP port of a cluster's nodes, and the UDP port of its networks."""

    control: int = DEFAULT_CONTROL_PORT
    data: int = DEFAULT_DATA_PORT

    def needed(self, *, encrypt: bool) -> list[str]:
        """Return the ports that must be open between nodes, such as ``2377/tcp``."""
        data_ports = lane_ports(self.data) if encrypt else (self.data,)
        return [f"{self.control}/tcp", *(f"{port}/udp" for port in data_ports)]


#: The ports of a cluster whose machines are still in a Docker Swarm.
BESIDE_SWARM: Final = ClusterPorts(DEFAULT_CONTROL_PORT + 1, DEFAULT_DATA_PORT + 1)


class ClusterNode(NamedTuple):
    """A node as the managers list it. ``manager_address`` is "" for a worker."""

    id: str
    hostname: str
    address: str = ""
    is_ready: bool = True
    manager_address: str = ""
    is_leader: bool = False
    is_reachable: bool = True
    reboot: Reboot | None = None
    is_active: bool = True
    is_behind_nat: bool = False

    @property
    def is_up(self) -> bool:
        """Whether the node is ready and, if it is a manager, reachable."""
        return self.is_ready and self.is_reachable


def recommended_managers(machines: int) -> int:
    return 1 if machines < 3 else 3 if machines < _FIVE_MANAGERS_FROM else 5


def count_new_managers(*, managers: int, nodes: int, new: int, wanted: int | None) -> int:
    """Return how many ``new`` machines join as managers. Present nodes keep their roles."""
    count = max(0, min((wanted or recommended_managers(nodes + new)) - managers, new))
    return count - 1 if count and not wanted and (managers + count) % 2 == 0 else count


def check_distinct(machines: Mapping[str, SystemFacts]) -> None:
    """Refuse one machine under two names, and two machines with one host name."""
    for (other, first), (name, second) in combinations(machines.items(), 2):
        if first.identity == second.identity:
            raise FailedPrecondition(
                f"{other} and {name} are the same machine", advice="name each machine once"
            )
        if first.hostname == second.hostname:
            raise FailedPrecondition(
                f"{other} and {name} have the same host name, {first.hostname}",
                advice=f"commands find nodes by name; on {name}, run: sudo hostnamectl "
                "set-hostname NAME",
            )


def check_own_disks(machines: Mapping[str, SystemFacts]) -> None:
    """Refuse machines whose daemons would use one state directory, as in network namespaces."""
    for (other, first), (name, second) in combinations(machines.items(), 2):
        if first.disk == second.disk:
            raise FailedPrecondition(
                f"{other} and {name} share their /var/lib, but each node needs its own state",
                advice="give each its own file system, as swarmlet playground up --ssh does",
            )


def may_be_node(system: SystemFacts, nodes: Sequence[ClusterNode]) -> bool:
    """Whether a machine may be one of ``nodes``. Only swarmlet itself can tell for sure."""
    return bool(system.has_swarmlet) and system.hostname in {node.hostname for node in nodes}


def was_removed(facts: NodeFacts, nodes: Sequence[ClusterNode]) -> bool:
    """Whether a machine was removed: it is not among ``nodes``, but one of its managers is."""
    ids = {node.id for node in nodes}
    return facts.node_id not in ids and not ids.isdisjoint(facts.managers)


def foreign_node(name: str) -> FailedPrecondition:
    url = f"ssh://{name.removeprefix('ssh://')}"
    return FailedPrecondition(
        f"{name} is a node of another cluster, or was removed from its cluster",
        advice=f"to end its tasks and delete its state, run swarmlet -H '{url}' leave --force; "
        "to add machines to that cluster, use swarmlet node add",
    )


def check_joinable(
    name: str, hostname: str, facts: NodeFacts, nodes: Sequence[ClusterNode]
) -> None:
    """Refuse a member of another cluster, and a new machine with an existing node's host name."""
    if facts.is_member and facts.node_id not in {node.id for node in nodes}:
        raise foreign_node(name)
    twin = next((node for node in nodes if node.hostname == hostname), None)
    if twin and not facts.is_member:
        raise FailedPrecondition(
            f"{name} has the host name {hostname}, like the node {twin.id}",
            advice=f"on {name}, run: sudo hostnamectl set-hostname NAME"
            if twin.is_ready
            else f"if that node is gone: swarmlet node add --replace {twin.id} {name}",
        )


def find_replaced(
    name: str, successor: NodeFacts, nodes: Sequence[ClusterNode]
) -> ClusterNode | None:
    """Return the node that a machine replaces, or None if an earlier run has removed it."""
    others = [node for node in nodes if node.id != successor.node_id]
    found = [node for node in others if node.hostname == name]
    found = found or [node for node in others if node.id.startswith(name)]
    if not found and len(others) < len(nodes):
        return None
    if len(found) != 1:
        raise NotFound(
            f"{len(found) or 'no'} nodes have the name {name}",
            advice="take the ID from swarmlet node ls; or leave out --replace",
        )
    if found[0].is_ready or (found[0].manager_address and found[0].is_reachable):
        raise FailedPrecondition(
            f"the node {name} is not down",
            advice="if its machine is gone, wait until swarmlet node ls shows that; else add the "
            f"new one without --replace, and run swarmlet node rm --uninstall {name}",
        )
    return found[0]


def is_replaced_itself(
    name: str, system: SystemFacts, facts: NodeFacts, nodes: Sequence[ClusterNode]
) -> bool:
    """Whether a machine is itself the lost node that ``--replace`` names.

    If its node ID is unreadable, its host name decides.
    """
    named = [node for node in nodes if node.hostname == name or node.id.startswith(name)]
    if facts.node_id:
        return facts.node_id in {node.id for node in named}
    return system.hostname in {node.hostname for node in named}


def unique_name(node: ClusterNode, nodes: Sequence[ClusterNode]) -> str:
    """Return a node's host name, or its ID if another node has that name too."""
    return node.id if sum(n.hostname == node.hostname for n in nodes) > 1 else node.hostname


def describe_quorum(nodes: Sequence[ClusterNode]) -> str:
    """Say how many managers there are, and how many more of them may fail."""
    managers = [node for node in nodes if node.manager_address]
    spare = sum(node.is_reachable for node in managers) - len(managers) // 2 - 1
    count = f"{len(managers)} managers" if len(managers) > 1 else "1 manager"
    return f"the cluster has {count}, of which {spare if spare > 0 else 'none'} may fail"


def obstacles(facts: NodeFacts, *, has_packages: bool) -> list[HostCheckResult]:
    """Return the problems of a new machine that the rest of the installation would not solve."""
    solved = set() if facts.has_state else {"daemon"}
    if not has_packages:
        solved |= {"programs"} if facts.has_engine else {"programs", "engine"}
    if facts.is_in_swarm:  # it has the default ports; check_ports_beside_swarm decides
        solved |= {"swarm-mode", "control-port", "data-port"}
    return [problem for problem in facts.problems if problem.check not in solved]


def check_ports_beside_swarm(
    name: str, facts: NodeFacts, ports: ClusterPorts, *, exists: bool
) -> None:
    """Refuse a machine of a Docker Swarm if the cluster has the ports that the Swarm holds."""
    if facts.is_in_swarm and (
        ports.control == DEFAULT_CONTROL_PORT or ports.data == DEFAULT_DATA_PORT
    ):
        leave = "end its services on this machine with sudo docker swarm leave"
        raise FailedPrecondition(
            f"{name} is in a Docker Swarm, which needs the same ports",
            advice=leave
            if exists
            else f"add --beside-swarm to keep the Swarm running for swarmlet import; or {leave}",
        )


def is_newer(version: str, than: str) -> bool:
    first, second = ([int(n) for n in re.findall(r"\d+", text)[:3]] for text in (version, than))
    return first > second


def upgrade_order(nodes: Sequence[ClusterNode]) -> list[ClusterNode]:
    """Sort nodes: workers, managers, the leader. A downgrade is possible until the last manager."""
    return sorted(nodes, key=lambda n: (bool(n.manager_address), n.is_leader, n.hostname))


def check_quorum_without(node: ClusterNode, nodes: Sequence[ClusterNode]) -> None:
    """Refuse to stop a manager that the quorum needs because others are down."""
    managers = [other for other in nodes if other.manager_address]
    down = [other.hostname for other in managers if not other.is_reachable]
    if node.manager_address and down and len(managers) - len(down) - 1 <= len(managers) // 2:
        raise FailedPrecondition(
            f"the cluster would lose its quorum without {node.hostname}, because these managers "
            f"do not answer: {', '.join(down)}",
            advice="start them, or demote them: swarmlet node demote NODE",
        )


def upgrade_problems(facts: NodeFacts, earlier: Collection[str]) -> list[HostCheckResult]:
    """Return the problems that stop an upgrade. ``earlier`` are the checks that failed before."""
    return [p for p in facts.problems if p.check in _VITAL_CHECKS or p.check not in earlier]
