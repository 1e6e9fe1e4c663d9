"""``setup`` and ``node add``: check all machines, install, join, check again."""

import secrets
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from ipaddress import IPv4Interface
from typing import Final

import click
from msgspec.structs import replace

from swarmlet import __version__
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.cluster_backups import secret
from swarmlet.cli.common import current_context
from swarmlet.cli.common.options import NODE
from swarmlet.cli.common.output import count_of
from swarmlet.cli.errors import BadValue, CliError, DidNotConverge, UsageError
from swarmlet.cli.machines import removal, restore, restore_ending, saved_context, ssh, survivors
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
from swarmlet.cli.node.change import edit_node, set_spec
from swarmlet.cli.node.show import resolve_node
from swarmlet.cli.system import backup
from swarmlet.client.api import Client
from swarmlet.client.dial import SshAddress
from swarmlet.errors import SwarmletError
from swarmlet.host.core.checks import WARNING
from swarmlet.model import encryption
from swarmlet.model.json_types import Json
from swarmlet.model.paths import is_public
from swarmlet.model.reboots import PROGRESS
from swarmlet.model.recovery import RecoveryRequest

#: Seconds for a node that has joined to be ready and to pass its checks.
_READY_WITHIN: Final = 60.0

#: The checks whose warnings are left out: they are about the moment, or reported in other words.
_TRANSIENT_CHECKS: Final = frozenset({"advertised", "daemon", "quorum", "swarm-mode"})

_INCOMPLETE: Final = "The work is not complete; the same command continues it."

_MACHINES: Final = click.argument("destinations", metavar="MACHINE...", nargs=-1, required=True)

_SKIP_TRAFFIC: Final = click.option(
    "--skip-traffic-check", is_flag=True, help="Do not test published ports with a temporary task."
)

#: Sends a GET request to a manager of the cluster.
ClusterReader = Callable[[str], Json]


@click.command(
    epilog=example(
        "swarmlet setup root@a root@b root@c",
        "swarmlet setup --name prod --encrypt admin@192.0.2.1 ssh://admin@192.0.2.2:2222",
        "swarmlet setup --restore s3:https://s3.example.com/prod --env-file backup.env root@x",
    )
)
@click.option(
    "--name",
    default="",
    metavar="NAME",
    help="Name of cluster and context (default: first host name).",
)
@click.option(
    "--managers",
    type=click.IntRange(min=1),
    help="Number of managers (default: 1; from 3 machines on 3; from 8 on 5).",
)
@click.option(
    "--network",
    default="",
    metavar="CIDR|DEVICE",
    help="Network between the nodes (default: a private one in which all reach each other).",
)
@click.option(
    "--encrypt", is_flag=True, help="Encrypt all traffic between nodes, and allow public addresses."
)
@click.option(
    "--beside-swarm",
    is_flag=True,
    help="Use the ports 2378 and 4790, so that a Docker Swarm on the machines keeps running.",
)
@click.option(
    "--restore",
    "source",
    metavar="PLACE|FILE",
    help="Bring a lost cluster back from its backups, with its images and volumes.",
)
@click.option(
    "--rehearse", is_flag=True, help="Restore a copy beside the real cluster, which it cannot harm."
)
@click.option(
    "--backup", "backup_id", default="", metavar="ID", help="Restore this state, not the latest."
)
@secret.BACKUP_ENV_FILE
@backup.PASSPHRASE
@_SKIP_TRAFFIC
@_MACHINES
@pass_app
def setup(app: App, /, destinations: Sequence[str], *, encrypt: bool, **options: Json) -> None:
    """Install this version on machines over ssh, form a cluster, and save a context for it.

    MACHINE is USER@HOST, ssh://USER@HOST:PORT or a name from ~/.ssh/config. The user is root, or
    may use sudo without a password. The first machines become the managers.

    With --restore, the cluster is the one in the place of backup enable, or in a file of system
    backup. The machines may differ from the lost ones in names, addresses and number. The exit
    status is 9 if a service or a volume is not back.

    All machines are checked before any is changed. Repeat the command to finish an interrupted run.
    """
    wanted, beside_swarm = options["managers"], options["beside_swarm"]
    if (wanted or 0) > len(destinations):
        raise BadValue(
            f"--managers is {wanted}, but you name only {len(destinations)}",
            advice="name more machines, or fewer managers",
        )
    if options["source"] is not None:
        _recover(app, destinations, encrypt=encrypt, **options)
        return
    if any(options[name] for name in ("rehearse", "backup_id", "env_file", "secret")):
        raise UsageError("--rehearse, --backup, --env-file and --passphrase-file need --restore")
    with _enrolling(app, destinations) as run:
        machines = run.machines
        run.ports = plan.BESIDE_SWARM if beside_swarm else plan.ClusterPorts()
        run.log_in()
        run.inspect()
        name = saved_context.choose_name(options["name"], machines)
        first = _find_manager(machines)

        def read(path: str) -> Json:
            return first.call_api("GET", path)

        nodes = parse_nodes(read("/nodes")) if first.node.is_member else []
        run.check(read, nodes)
        addresses: Mapping[str, str] = {}
        if not nodes:
            ports = run.ports.needed(encrypt=encrypt)
            addresses = find_addresses(app, machines, options["network"], ports, encrypt=encrypt)
        else:
            _check_resumable(first, run, nodes, encrypt=encrypt)
            run.check_reach(read, nodes)
        new_managers = run.choose_managers(nodes, wanted)
        run.install()
        if not nodes:
            _init(first, addresses[first.name], run.ports, name=name, encrypt=encrypt)
        run.join(read, new_managers, addresses)
        run.verify(read)
        saved_context.save_and_use(app, name, machines)
        # After the context is saved, so that the user can run network doctor if this fails.
        run.check_traffic(read, machines, is_skipped=options["skip_traffic_check"])
        count, url = len(parse_nodes(read("/nodes"))), first.url
    with closing(Client(ssh.parse_destination(url))) as client:
        client.node_id()  # fail now if the saved context cannot reach a manager
    app.note(f"\nThe cluster has {count_of(count, 'node')}. Commands now use its context {name}.")
    run.note_unchecked()
    step = "import ssh://USER@SWARM-MANAGER" if beside_swarm else "stack deploy -c FILE NAME"
    app.note(f"Next: swarmlet {step}")


def _recover(app: App, destinations: Sequence[str], *, encrypt: bool, **options: Json) -> None:
    """``setup --restore``. Each step goes by what the machines show, so a second run continues."""
    is_rehearsal = options["rehearse"]
    request = restore.read_request(
        options["source"],
        backup_id=options["backup_id"],
        env_file=options["env_file"],
        passphrase_file=options["secret"],
    )
    request = replace(request, encrypt=encrypt, rehearsal=is_rehearsal)
    with _enrolling(app, destinations) as run:
        machines = run.machines
        run.ports = plan.BESIDE_SWARM if options["beside_swarm"] else plan.ClusterPorts()
        run.log_in()
        restore.require_mounted(app, request, machines)
        run.may_reset = lambda _: not is_rehearsal
        run.inspect()
        run.add_survivors(survivors.find(app, machines, is_rehearsal=is_rehearsal))
        context = options["name"] and saved_context.choose_name(options["name"], machines)
        first = next((machine for machine in machines if machine.node.is_manager), machines[0])

        def read(path: str) -> Json:
            return first.call_api("GET", path)

        nodes = parse_nodes(read("/nodes")) if first.node.is_manager else []
        if nodes:
            restore.require_same(app, first, request)
        run.check(read, nodes)
        if nodes:
            _check_resumable(first, run, nodes, encrypt=encrypt)
            run.check_reach(read, nodes)
        new_managers = run.choose_managers(nodes, options["managers"])
        run.install()
        addresses = {} if nodes else _restore_state(run, first, request, options["network"])
        if others := [machine for machine in run.survivors if machine is not first]:
            run.check_reach(read, parse_nodes(read("/nodes")))  # while their tasks still serve
            survivors.leave_lost_cluster(app, first, others)
        run.join(read, new_managers, addresses)
        # Before the checks, which then run while the data is loaded.
        restore.load(first)
        run.verify(read)
        cluster = read("/swarm")["Spec"]["Name"] + ("-rehearsal" if is_rehearsal else "")
        context = context or saved_context.name_after(cluster, machines)
        saved_context.save_and_use(app, context, machines)
        run.check_traffic(read, machines, is_skipped=options["skip_traffic_check"])
        ordered = [first, *(m for m in machines if m.node.is_manager and m is not first)]
        app.use_only([ssh.parse_destination(machine.url) for machine in ordered])
    run.note_unchecked()
    restore_ending.finish(app, context, [machine.host for machine in machines])


def _restore_state(
    run: "Enrolment", first: Machine, request: RecoveryRequest, chosen_network: str
) -> Mapping[str, str]:
    """Read a backup, and make the first machine its manager. Returns the machines' addresses."""
    run.outcome = "swarmlet is installed on the machines, and nothing was restored."
    request = restore.with_subnets(request, run.machines)
    request = replace(request, members=survivors.members(run.machines))
    found = restore.survey(run.app, first, request)
    survivors.require_of(run.survivors, found.cluster_id)
    run.ports = run.ports._replace(data=found.data_port)
    encrypt = request.encrypt or found.is_encrypted
    ports = run.ports.needed(encrypt=encrypt)
    if not any(m in run.survivors or m.node.was_damaged for m in run.machines):
        addresses = find_addresses(run.app, run.machines, chosen_network, ports, encrypt=encrypt)
    elif first in run.survivors and not chosen_network:
        addresses = {first.name: ""}  # it keeps its address
    else:
        # Former nodes hold the ports that a probe needs. So the others join as in ``node add``.
        own = {machine.name: _addresses(machine, encrypt=encrypt) for machine in run.machines}
        allows_public = encrypt or len(own) == 1
        best = network.candidate_addresses(own, chosen_network, allows_public=allows_public)
        addresses = {first.name: best[first.name][0]}
    listen = f"0.0.0.0:{run.ports.control}"
    request = replace(request, listen_addr=listen, advertise_addr=addresses[first.name])
    restore.begin(first, request, found)
    run.outcome = _INCOMPLETE
    return addresses


@click.command(epilog=example("swarmlet node add root@d", "swarmlet node add --replace a root@e"))
@click.option("--manager", is_flag=True, help="Join as managers, not as workers.")
@click.option(
    "--replace", "replaced", type=NODE, help="Remove a lost node; take its role and labels."
)
@click.option("-f", "--force", is_flag=True, help="Also if the lost node has the only data.")
@_SKIP_TRAFFIC
@_MACHINES
@pass_app
def add(
    app: App,
    destinations: Sequence[str],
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
    with _enrolling(app, destinations) as run:
        nodes = parse_nodes(read("/nodes"))
        _check_version(app, read)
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
            run.outcome = _INCOMPLETE
            _take_place(app, run.machines[0], old, force=force)
    nodes = parse_nodes(read("/nodes"))
    app.note(f"\nWith {count_of(len(nodes), 'node')}, {plan.describe_quorum(nodes)}.")
    run.note_unchecked()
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
    """Refuse what the cluster and the logins alone show. All of it is checked again later.

    A machine that may be a node is left out, or an interrupted run could not be continued.
    """
    new = [machine for machine in machines if not plan.may_be_node(machine.system, nodes)]
    if not new:
        return
    old = plan.find_replaced(replaced, NodeFacts(), nodes) if replaced else None
    staying = [node for node in nodes if node != old]
    run_on_each(
        app, new, lambda m: plan.check_joinable(m.name, m.system.hostname, NodeFacts(), staying)
    )
    _check_encrypted_if_public(app.client.get, nodes)
    if old and not force:
        removal.check_losses(app, old, force=False)


def _log_in_to_manager(app: App, machines: Sequence[Machine]) -> list[Machine]:
    """Return the machine of the manager that answers, as the other end for the check of traffic.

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
    former = resolve_node(app, old.id)["Spec"]
    labels = {k: v for k, v in (former.get("Labels") or {}).items() if k != PROGRESS.name}

    def inherit(spec: Json) -> bool:
        spec["Labels"] = labels | (spec.get("Labels") or {})
        return True

    edit_node(app, machine.node.node_id, inherit)
    if former["Role"] == "manager":
        set_spec(app, machine.node.node_id, "Role", "manager")
        set_spec(app, old.id, "Role", "worker")
    removal.delete_node(app, old, force=force)
    machine.report(f"has the role and the labels of {old.hostname}, which was removed")


def _find_manager(machines: Sequence[Machine]) -> Machine:
    """Return the first machine, or a manager in its place if it is a worker."""
    first = machines[0]
    if not first.node.is_member:
        return first
    first.refuse(first.node.problems if first.node.is_locked else (), "does not work")
    manager = next((machine for machine in machines if machine.node.is_manager), None)
    if manager is None:
        raise plan.foreign_node(first.name)
    return manager


def _check_resumable(
    first: Machine, run: "Enrolment", nodes: Sequence[plan.ClusterNode], *, encrypt: bool
) -> None:
    """Refuse to extend a cluster that ``setup`` did not form of these machines and options."""
    named = {machine.node.node_id for machine in run.machines}
    if run.new and not (first.node.is_from_setup and named >= {node.id for node in nodes}):
        raise CliError(
            f"{first.name} is a node of another cluster",
            advice=f"to add machines to that cluster: swarmlet -H '{first.url}' node add MACHINE",
        )
    if encrypt and not _is_encrypted(first.call_api("GET", "/swarm")):
        raise CliError(
            "the cluster exists, and is not encrypted",
            advice="leave out --encrypt, and run swarmlet update --encrypt afterwards",
        )
    if run.new:
        _check_version(run.app, lambda path: first.call_api("GET", path))


def _is_encrypted(swarm: Json) -> bool:
    return bool(encryption.encryption_of(swarm["Spec"].get("Labels") or {}))


def _check_encrypted_if_public(read: ClusterReader, nodes: Sequence[plan.ClusterNode]) -> None:
    managers = [node for node in nodes if node.manager_address and node.is_reachable]
    public = [n for n in managers if is_public(n.manager_address.rpartition(":")[0])]
    if public and not _is_encrypted(read("/swarm")):
        raise CliError(
            f"{public[0].hostname} has the public address {public[0].manager_address}, and "
            "traffic between nodes is not encrypted",
            advice="run swarmlet update --encrypt, then repeat the command",
        )


def _check_version(app: App, read: ClusterReader) -> None:
    """Refuse a client that is older than the cluster, and warn of a newer one."""
    version = next(c["Version"] for c in read("/version")["Components"] if c["Name"] == "swarmlet")
    if plan.is_newer(version, __version__):
        raise CliError(
            f"the cluster runs swarmlet {version}, but this client would install {__version__}",
            advice=f"install swarmlet {version} on this computer",
        )
    if version != __version__:
        app.warn(f"the cluster runs swarmlet {version}; swarmlet upgrade installs {__version__}")


def _init(
    machine: Machine, address: str, ports: plan.ClusterPorts, *, name: str, encrypt: bool
) -> None:
    labels = {encryption.LABEL.name: encryption.Encryption.ON.text} if encrypt else {}
    body = {
        "ListenAddr": f"0.0.0.0:{ports.control}",
        "AdvertiseAddr": address,
        "DataPathPort": ports.data,
        "Spec": {"Name": name, "Labels": labels},
    }
    machine.call_api("POST", "/swarm/init", body)
    machine.check()
    machine.report(f"created the cluster at {address}")


@contextmanager
def _enrolling(app: App, destinations: Sequence[str]) -> Generator["Enrolment"]:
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
            self.outcome = _INCOMPLETE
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
        """Treat nodes of a lost cluster as new machines, whose tasks go on for now."""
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
            data_port = read("/swarm").get("DataPathPort") or plan.ClusterPorts().data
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
            _check_encrypted_if_public(read, nodes)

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
        self.outcome = _INCOMPLETE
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
        tokens = read("/swarm")["JoinTokens"]
        nodes = parse_nodes(read("/nodes"))
        remotes = [n.manager_address for n in nodes if n.manager_address and n.is_reachable]

        def join(machine: Machine) -> None:
            role = "Manager" if machine in managers else "Worker"
            body = {
                "ListenAddr": f"0.0.0.0:{self.ports.control}",
                "AdvertiseAddr": addresses.get(machine.name, ""),
                "RemoteAddrs": remotes,
                "JoinToken": tokens[role],
            }
            machine.call_api("POST", "/swarm/join", body)
            machine.report(f"joined as a {role.lower()}")

        joining = [machine for machine in self.new if not machine.node.is_member]
        for machine in joining:
            if machine in managers:
                join(machine)
        self._on_each([machine for machine in joining if machine not in managers], join)

    def verify(self, read: ClusterReader) -> None:
        """Wait until all machines are ready nodes and pass doctor's checks; print its warnings."""
        deadline = self.app.monotonic() + _READY_WITHIN
        waiting = list(self.machines)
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
            self.app.sleep(1.0)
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
                if check.result == WARNING and check.check not in _TRANSIENT_CHECKS:
                    warnings.setdefault(f"{check.detail}; {check.fix}", []).append(machine.name)
            if not machine.node.is_current:
                text = (
                    f"swarmlet {machine.node.version} runs from other files; see swarmlet upgrade"
                )
                warnings.setdefault(text, []).append(machine.name)
        for text, names in warnings.items():
            self.app.warn(f"{', '.join(names)}: {text}")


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
        {machine.name: _addresses(machine, encrypt=encrypt) for machine in machines},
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
    return network.choose_addresses(candidates, failures)


def _addresses(machine: Machine, *, encrypt: bool) -> Sequence[DeviceAddress]:
    """Return a machine's addresses. Behind 1:1 NAT, the ssh address is taken as the public one."""
    own = machine.system.addresses
    host = machine.host
    if encrypt and is_public(host) and host not in {address.ip for address in own}:
        with suppress(ValueError):
            return (*own, DeviceAddress("NAT", IPv4Interface(host)))
    return own
