"""Brings machines into a cluster: checks all, installs, joins, and checks again."""

import secrets
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from ipaddress import IPv4Interface
from typing import Final

import click
from msgspec.structs import replace

from swarmlet import __version__
from swarmlet.cli.app import App
from swarmlet.cli.common.polling import POLL
from swarmlet.cli.errors import BadValue, CliError, DidNotConverge
from swarmlet.cli.machines import ssh
from swarmlet.cli.machines.core import network, plan
from swarmlet.cli.machines.core.facts import DeviceAddress, NodeFacts
from swarmlet.cli.machines.machine import (
    Machine,
    closing_all,
    connect_all,
    parse_nodes,
    run_on_each,
)
from swarmlet.cli.machines.traffic import TrafficCheck
from swarmlet.client.typed import decode
from swarmlet.errors import SwarmletError
from swarmlet.host.core.checks import WARNING
from swarmlet.model import encryption
from swarmlet.model.api.docker.system import ApiSwarm, ApiVersions
from swarmlet.model.json_types import Json
from swarmlet.model.paths import is_public

#: Seconds for a node that has joined to be ready and to pass its checks.
_READY_WITHIN: Final = 60.0

#: The longest pause in seconds between two rounds of these checks, which load the machines.
_LONGEST_PAUSE: Final = 1.0

#: The checks whose warnings are left out: they are about the moment, or reported in other words.
_TRANSIENT_CHECKS: Final = frozenset({"advertised", "daemon", "quorum", "swarm-mode"})

INCOMPLETE: Final = "The work is not complete; the same command continues it."

MACHINES: Final = click.argument("destinations", metavar="MACHINE...", nargs=-1, required=True)

SKIP_TRAFFIC: Final = click.option(
    "--skip-traffic-check", is_flag=True, help="Do not test published ports with a temporary task."
)

#: Sends a GET request to a manager of the cluster.
ClusterReader = Callable[[str], Json]


@contextmanager
def enrolling(app: App, destinations: Sequence[str]) -> Generator["Enrolment"]:
    """Yield an :class:`Enrolment` of the machines; add to any error what was changed so far."""
    machines = [Machine(app, ssh.parse_destination(text)) for text in destinations]
    names = [machine.name for machine in machines]
    if twice := next((name for name in names if names.count(name) > 1), None):
        raise BadValue(f"{twice} is named twice", advice="name each machine once")
    run = Enrolment(app, machines)
    with closing_all(machines):
        try:
            yield run
        except SwarmletError as error:
            error.outcome = run.outcome
            raise


class Enrolment:
    """Turns machines into nodes. Machines that are nodes already are checked and repaired."""

    def __init__(self, app: App, machines: Sequence[Machine]) -> None:
        self.app = app
        self.machines = machines
        #: The machines that were in no cluster at the start.
        self.new: list[Machine] = []
        #: Those of them that are still nodes of a lost cluster.
        self.survivors: list[Machine] = []
        self.ports = plan.ClusterPorts()
        self.outcome = "No machine was changed."
        #: Whether the user has given up a machine's state, if that turns out to be damaged.
        self.may_reset: Callable[[Machine], bool] = lambda _: False
        self._is_traffic_checked = False

    def _on_each(self, machines: Sequence[Machine], step: Callable[[Machine], object]) -> None:
        run_on_each(self.app, machines, step)

    def log_in(self) -> None:
        connect_all(self.app, self.machines)
        plan.check_distinct({machine.name: machine.system for machine in self.machines})

    def inspect(self) -> None:
        """Copy swarmlet to all machines, and run doctor's checks there."""
        self._on_each(self.machines, lambda machine: machine.run_function("check_sources"))
        bare = [machine for machine in self.machines if machine.lacks_basics]
        self._on_each([m for m in self.machines if m not in bare], Machine.upload)
        self._on_each(self.machines, self._refuse_obstacles)
        if bare:
            names = ", ".join(machine.name for machine in bare)
            self.outcome = f"Only Python and iproute2 may have been installed, on {names}."
            self._on_each(bare, Machine.upload)
            self._on_each(bare, self._refuse_obstacles)
        self.new = [machine for machine in self.machines if not machine.node.is_member]

    def _refuse_obstacles(self, machine: Machine) -> None:
        if machine.node.is_broken and not machine.node.version:  # only a daemon knows its cluster
            self.outcome = INCOMPLETE
            if self.may_reset(machine):
                machine.repair_or_reset()
            else:
                machine.repair()
        if machine.node.is_member:
            return
        machine.refuse_downgrade()
        if not machine.node.has_systemd and not machine.node.has_engine:
            raise CliError(
                f"{machine.name} has no systemd, and no Docker Engine that answers",
                why=next((p.detail for p in machine.node.problems if p.check == "engine"), ""),
                advice="start the engine there; if it has another socket, set engine_socket in "
                "/etc/swarmlet/swarmletd.toml",
            )
        machine.refuse(plan.obstacles(machine.node, has_packages=False), "cannot be a node")

    def find_removed(self, nodes: Sequence[plan.ClusterNode]) -> None:
        """Treat the machines that were removed from this cluster as new machines."""
        for machine in self.machines:
            if plan.was_removed(machine.node, nodes):
                self.app.warn(
                    f"{machine.name} was removed from this cluster, and joins as a new node: "
                    "its tasks, logs and pushed images are deleted, its volumes stay"
                )
                machine.node = replace(machine.node, is_member=False)
        self.new = [machine for machine in self.machines if not machine.node.is_member]

    def add_survivors(self, machines: Sequence[Machine]) -> None:
        """Add the surviving nodes of a lost cluster to the new machines.

        Their tasks keep running for now.
        """
        for machine in machines:
            machine.refuse_downgrade(allow_older=True)
            # Else it would stop its tasks, and then fail to join.
            problems = [p for p in machine.node.problems if p.check in {"engine", "disk"}]
            machine.refuse(problems, "cannot be a node")
        self.survivors = list(machines)
        self.new = [m for m in self.machines if m in self.new or m in machines]

    def check(self, read: ClusterReader, nodes: Sequence[plan.ClusterNode]) -> None:
        """Refuse machines that cannot join a cluster with these nodes, or with none yet."""
        if nodes:
            address = next(node.manager_address for node in nodes if node.manager_address)
            data_port = decode(read("/swarm"), ApiSwarm).data_path_port or plan.ClusterPorts().data
            self.ports = plan.ClusterPorts(int(address.rpartition(":")[2]), data_port)
        for machine in self.new:
            plan.check_ports_beside_swarm(
                machine.name, machine.node, self.ports, exists=bool(nodes)
            )
        self._on_each(self.machines, lambda machine: self._check_joinable(machine, nodes))
        plan.check_own_disks({m.name: m.system for m in self.new if not m.node.version})
        for machine in self.machines:
            system = f"{machine.system.system}, {machine.system.architecture}"
            if machine in self.survivors:
                machine.report("has outlived its managers")
            elif machine.node.is_member:
                machine.report("is a node already")
            else:
                machine.report(f"checked ({system})")

    def _check_joinable(self, machine: Machine, nodes: Sequence[plan.ClusterNode]) -> None:
        facts = NodeFacts() if machine in self.survivors else machine.node
        plan.check_joinable(machine.name, machine.system.hostname, facts, nodes)

    def check_reach(self, read: ClusterReader, nodes: Sequence[plan.ClusterNode]) -> None:
        """Refuse new machines if a manager is unreachable, or public without encryption."""
        managers = [node for node in nodes if node.manager_address and node.is_reachable]
        if self.new:
            check_encrypted_if_public(read, nodes)

        def connect(machine: Machine) -> None:
            for node in managers:
                if why := machine.request("connect", address=node.manager_address):
                    raise CliError(
                        f"{machine.name} cannot reach {node.hostname} at {node.manager_address}",
                        why=why,
                        advice="attach it to the cluster's network, and open the ports between "
                        "the nodes (docs/hosts.md), also in the provider's firewall",
                    )

        self._on_each(self.new, connect)

    def choose_managers(
        self, nodes: Sequence[plan.ClusterNode], wanted: int | None
    ) -> list[Machine]:
        """Return the new machines that become managers of a cluster with these nodes."""
        count = plan.count_new_managers(
            managers=sum(bool(node.manager_address) for node in nodes),
            nodes=len(nodes),
            new=len(self.new),
            wanted=wanted,
        )
        return self.new[:count]

    def install(self) -> None:
        """Install packages and swarmlet on the new machines, and on nodes what they lack."""
        self.outcome = INCOMPLETE
        self._on_each(self.machines, lambda m: self._install(m) if m in self.new else m.complete())

    def _install(self, machine: Machine) -> None:
        if machine in self.survivors:
            machine.complete()
            if not machine.node.is_current:  # an earlier release cannot take part in a recovery
                machine.request("activate")
            return
        if machine.node.node_id:  # it was removed from this cluster
            machine.call_api("POST", "/swarm/leave?force=1")
        failure = machine.install_packages()
        problems = plan.obstacles(machine.check(), has_packages=True)
        machine.refuse(problems, "cannot be a node", failure)
        if failure:
            self.app.warn(f"{machine.name}: {failure}")
        # An engine that was off shows only now that it is in a Swarm.
        plan.check_ports_beside_swarm(machine.name, machine.node, self.ports, exists=False)
        if not machine.node.is_current:
            with self.app.note_if_slow(f" · {machine.name}: installing and starting swarmlet …"):
                machine.request("activate")
        machine.report(f"swarmlet {__version__} runs")
        if not machine.node.has_systemd:
            self.app.warn(
                f"{machine.name}: systemd does not run the daemon, so nothing starts it after a "
                "boot or a crash; let your service manager run swarmlet daemon"
            )

    def join(
        self, read: ClusterReader, managers: Sequence[Machine], addresses: Mapping[str, str]
    ) -> None:
        """Join the new machines: ``managers`` one at a time, then the others as workers."""
        tokens = decode(read("/swarm"), ApiSwarm).join_tokens
        nodes = parse_nodes(read("/nodes"))
        remotes = [n.manager_address for n in nodes if n.manager_address and n.is_reachable]

        def join(machine: Machine) -> None:
            role = "manager" if machine in managers else "worker"
            body = {
                "ListenAddr": f"0.0.0.0:{self.ports.control}",
                "AdvertiseAddr": addresses.get(machine.name, ""),
                "RemoteAddrs": remotes,
                "JoinToken": tokens.manager if machine in managers else tokens.worker,
            }
            machine.call_api("POST", "/swarm/join", body)
            machine.report(f"joined as a {role}")

        joining = [machine for machine in self.new if not machine.node.is_member]
        for machine in joining:
            if machine in managers:
                join(machine)
        self._on_each([machine for machine in joining if machine not in managers], join)

    def verify(self, read: ClusterReader) -> None:
        """Wait until all machines are ready nodes and pass doctor's checks; print its warnings."""
        deadline = self.app.monotonic() + _READY_WITHIN
        waiting = list(self.machines)
        pause = POLL
        while True:
            self._on_each(waiting, Machine.check)
            up = {node.id for node in parse_nodes(read("/nodes")) if node.is_up}
            waiting = [m for m in waiting if m.node.problems or m.node.node_id not in up]
            if not waiting:
                break
            if self.app.monotonic() > deadline:
                self._on_each(waiting, lambda m: m.refuse(m.node.problems, "has a problem"))
                raise DidNotConverge(
                    f"{waiting[0].name} is not ready after {_READY_WITHIN:g} s",
                    advice="read its log there: journalctl -u swarmletd",
                )
            self.app.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)
        self._print_warnings()

    def check_traffic(
        self, read: ClusterReader, machines: Sequence[Machine], *, is_skipped: bool
    ) -> None:
        """Raise ChecksFailed unless clients reach tasks on these machines, through each of them."""
        if is_skipped:
            return
        self.outcome = (
            "The machines are nodes. Repeat the command to check again; if a firewall drops this "
            "traffic on purpose, add --skip-traffic-check."
        )
        nodes = parse_nodes(read("/nodes"))
        self._is_traffic_checked = TrafficCheck(self.app, machines, nodes).run()

    def note_unchecked(self) -> None:
        if not self._is_traffic_checked:
            self.app.note("It was not checked that clients reach published ports on all nodes.")

    def _print_warnings(self) -> None:
        warnings: dict[str, list[str]] = {}
        for machine in self.machines:
            for check in machine.node.checks:
                is_lasting = check.result == WARNING and check.check not in _TRANSIENT_CHECKS
                if is_lasting or check in machine.node.setting_problems:
                    warnings.setdefault(f"{check.detail}; {check.fix}", []).append(machine.name)
            if not machine.node.is_current:
                text = (
                    f"swarmlet {machine.node.version} runs from other files; see swarmlet upgrade"
                )
                warnings.setdefault(text, []).append(machine.name)
        for text, names in warnings.items():
            self.app.warn(f"{', '.join(names)}: {text}")


def is_encrypted(swarm: Json) -> bool:
    """Whether the cluster's encryption is fully on.

    In the stages before the last one, nodes still send or accept plain packets.
    """
    labels = decode(swarm, ApiSwarm).spec.labels
    return encryption.encryption_of(labels) is encryption.Encryption.ON


def check_encrypted_if_public(read: ClusterReader, nodes: Sequence[plan.ClusterNode]) -> None:
    managers = [node for node in nodes if node.manager_address and node.is_reachable]
    public = [n for n in managers if is_public(n.manager_address.rpartition(":")[0])]
    if public and not is_encrypted(read("/swarm")):
        raise CliError(
            f"{public[0].hostname} has the public address {public[0].manager_address}, and "
            "traffic between nodes is not encrypted",
            advice="run swarmlet update --encrypt, then repeat the command",
        )


def check_version(app: App, read: ClusterReader) -> None:
    """Refuse a client that is older than the cluster, and warn of a newer one."""
    version = decode(read("/version"), ApiVersions).version_of("swarmlet")
    if plan.is_newer(version, __version__):
        raise CliError(
            f"the cluster runs swarmlet {version}, but this client would install {__version__}",
            advice=f"install swarmlet {version} on this computer",
        )
    if version != __version__:
        app.warn(f"the cluster runs swarmlet {version}; swarmlet upgrade installs {__version__}")


# --- address probe --------------------------------------------------------------------------------


def find_addresses(
    app: App,
    machines: Sequence[Machine],
    chosen_network: str,
    ports: Sequence[str],
    *,
    encrypt: bool,
) -> dict[str, str]:
    """Return the address that each machine advertises. Raises FailedPrecondition."""
    candidates = network.candidate_addresses(
        {machine.name: own_addresses(machine, encrypt=encrypt) for machine in machines},
        chosen_network,
        allows_public=encrypt or len(machines) == 1,
    )
    words = {machine.name: secrets.token_hex(8) for machine in machines}
    failures: dict[str, list[network.FailedProbe]] = {name: [] for name in words}

    def probe(source: Machine) -> None:
        others = [name for name in words if name != source.name]
        targets = [(n, ip, port) for n in others for ip in candidates[n] for port in ports]
        answers = source.request("probe", targets=[(ip, port, words[n]) for n, ip, port in targets])
        for (name, ip, port), has_answered in zip(targets, answers, strict=True):
            if not has_answered:
                failures[name].append(network.FailedProbe(source.name, ip, port))

    run_on_each(app, machines, lambda m: m.request("listen", ports=ports, word=words[m.name]))
    run_on_each(app, machines, probe)
    run_on_each(app, machines, lambda machine: machine.request("stop_listening"))
    firewalls = {machine.name: machine.node.firewalls for machine in machines}
    return network.choose_addresses(candidates, failures, firewalls)


def own_addresses(machine: Machine, *, encrypt: bool) -> Sequence[DeviceAddress]:
    """Return a machine's addresses. Behind 1:1 NAT, the ssh address is taken as the public one."""
    own = machine.system.addresses
    host = machine.host
    if encrypt and is_public(host) and host not in {address.ip for address in own}:
        with suppress(ValueError):
            return (*own, DeviceAddress("NAT", IPv4Interface(host)))
    return own
