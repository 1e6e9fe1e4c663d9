"""``setup``: a new cluster on empty machines, or a lost one from its backups."""

from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import TypedDict, Unpack

import click
from msgspec.structs import replace

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.cluster_backups import secret
from swarmlet.cli.common.output import count_of
from swarmlet.cli.errors import BadValue, CliError, UsageError
from swarmlet.cli.machines import restore, restore_ending, saved_context, ssh, survivors
from swarmlet.cli.machines.core import network, plan
from swarmlet.cli.machines.enrolment import (
    INCOMPLETE,
    MACHINES,
    SKIP_TRAFFIC,
    Enrolment,
    check_version,
    enrolling,
    find_addresses,
    is_encrypted,
    own_addresses,
)
from swarmlet.cli.machines.machine import (
    Machine,
    parse_nodes,
)
from swarmlet.cli.system import backup
from swarmlet.client.api import Client
from swarmlet.client.typed import decode
from swarmlet.model import encryption
from swarmlet.model.api.docker.system import ApiSwarm
from swarmlet.model.json_types import Json
from swarmlet.model.recovery import RecoveryRequest


class _SetupOptions(TypedDict):
    name: str
    managers: int | None
    network: str
    beside_swarm: bool
    source: str | None
    rehearse: bool
    backup_id: str
    env_file: str
    secret: str | None
    skip_traffic_check: bool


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
    help="Number of managers (default: 1; 3 with three or more machines; 5 with eight or more).",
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
@SKIP_TRAFFIC
@MACHINES
@pass_app
def setup(
    app: App, /, destinations: tuple[str, ...], *, encrypt: bool, **options: Unpack[_SetupOptions]
) -> None:
    """Install this version on machines over ssh, form a cluster, and save a context for it.

    MACHINE is USER@HOST, ssh://USER@HOST:PORT or a name from ~/.ssh/config. The user is root, or
    may use sudo without a password. The first machines become the managers.

    With --restore, the cluster is restored from the PLACE that you gave to backup enable, or from a
    FILE that system backup wrote. The machines may differ from the lost ones in names, addresses
    and number. The exit status is 9 if a service or a volume has not been restored.

    All machines are checked before any is changed. Repeat the command to finish an interrupted run.
    """
    wanted, beside_swarm = options["managers"], options["beside_swarm"]
    if (wanted or 0) > len(destinations):
        raise BadValue(
            f"--managers is {wanted}, but you name only {len(destinations)}",
            advice="name more machines, or fewer managers",
        )
    if options["source"] is not None:
        _recover(app, destinations, options, source=options["source"], encrypt=encrypt)
        return
    if options["rehearse"] or options["backup_id"] or options["env_file"] or options["secret"]:
        raise UsageError("--rehearse, --backup, --env-file and --passphrase-file need --restore")
    with enrolling(app, destinations) as run:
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
    if beside_swarm:
        app.note("Next: swarmlet import ssh://USER@SWARM-MANAGER")
    else:
        app.note("Next: swarmlet compose up -d, in the folder of your Compose file")


def _recover(
    app: App, destinations: Sequence[str], options: _SetupOptions, *, source: str, encrypt: bool
) -> None:
    """Carry out ``setup --restore``.

    Each step checks the machines' state first, so a second run continues an interrupted one.
    """
    is_rehearsal = options["rehearse"]
    request = restore.read_request(
        source,
        backup_id=options["backup_id"],
        env_file=options["env_file"],
        passphrase_file=options["secret"],
    )
    request = replace(request, encrypt=encrypt, rehearsal=is_rehearsal)
    with enrolling(app, destinations) as run:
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
        cluster = decode(read("/swarm"), ApiSwarm).spec.name + (
            "-rehearsal" if is_rehearsal else ""
        )
        context = context or saved_context.name_after(cluster, machines)
        saved_context.save_and_use(app, context, machines)
        run.check_traffic(read, machines, is_skipped=options["skip_traffic_check"])
        ordered = [first, *(m for m in machines if m.node.is_manager and m is not first)]
        app.use_only([ssh.parse_destination(machine.url) for machine in ordered])
    run.note_unchecked()
    restore_ending.finish(app, context, [machine.host for machine in machines])


def _restore_state(
    run: Enrolment, first: Machine, request: RecoveryRequest, chosen_network: str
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
        own = {machine.name: own_addresses(machine, encrypt=encrypt) for machine in run.machines}
        allows_public = encrypt or len(own) == 1
        best = network.candidate_addresses(own, chosen_network, allows_public=allows_public)
        addresses = {first.name: best[first.name][0]}
    listen = f"0.0.0.0:{run.ports.control}"
    request = replace(request, listen_addr=listen, advertise_addr=addresses[first.name])
    restore.begin(first, request, found)
    run.outcome = INCOMPLETE
    return addresses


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
    first: Machine, run: Enrolment, nodes: Sequence[plan.ClusterNode], *, encrypt: bool
) -> None:
    """Refuse to extend a cluster that ``setup`` did not form of these machines and options."""
    named = {machine.node.node_id for machine in run.machines}
    if run.new and not (first.node.is_from_setup and named >= {node.id for node in nodes}):
        raise CliError(
            f"{first.name} is a node of another cluster",
            advice=f"to add machines to that cluster: swarmlet -H '{first.url}' node add MACHINE",
        )
    if encrypt and not is_encrypted(first.call_api("GET", "/swarm")):
        raise CliError(
            "the cluster exists, and is not encrypted",
            advice="leave out --encrypt, and run swarmlet update --encrypt afterwards",
        )
    if run.new:
        check_version(run.app, lambda path: first.call_api("GET", path))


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
