"""``setup`` and ``node add``: install swarmlet on machines over ssh, and make them nodes."""

from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import NODE
from swarmlet.cli.errors import UsageError
from swarmlet.cli.machines.enrolment import ClusterOptions, add_nodes, set_up_cluster
from swarmlet.client.api import Json

_MACHINES: Final = click.argument("machine", nargs=-1, required=True)


@click.command(
    epilog=example(
        "swarmlet setup root@a root@b root@c",
        "swarmlet setup --name prod --encrypt admin@192.0.2.1 ssh://admin@192.0.2.2:2222",
    )
)
@click.option(
    "--name", default="", metavar="NAME", help="Name of the context (default: the first host name)."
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
@_MACHINES
@pass_app
def setup(app: App, /, machine: tuple[str, ...], **options: Json) -> None:
    """Install this version on machines over ssh, form a cluster, and save a context for it.

    MACHINE is USER@HOST, ssh://USER@HOST:PORT or a name from ~/.ssh/config. The user is root, or
    may use sudo without a password. The first machines become the managers.

    All machines are checked before any is changed. Repeat the command to finish an interrupted run.
    """
    set_up_cluster(app, machine, ClusterOptions(**options))


@click.command(epilog=example("swarmlet node add root@d", "swarmlet node add --replace a root@e"))
@click.option("--manager", is_flag=True, help="Join as managers, not as workers.")
@click.option("--replace", type=NODE, help="Take the role and labels of a lost node; remove it.")
@click.option("-f", "--force", is_flag=True, help="Also if the lost node has the only data.")
@_MACHINES
@pass_app
def add(
    app: App, machine: tuple[str, ...], *, manager: bool, replace: str | None, force: bool
) -> None:
    """Install this version on machines over ssh, and join them to the cluster.

    MACHINE is USER@HOST, ssh://USER@HOST:PORT or a name from ~/.ssh/config. All machines are
    checked before any is changed. A machine that was removed from this cluster joins as a new
    node, and keeps its volumes. Repeat the command to finish an interrupted run.
    """
    if replace == "" or (len(machine) > 1 if replace else force):
        raise UsageError("--replace needs a node and takes one machine, and --force needs it")
    add_nodes(app, machine, as_managers=manager, replaced=replace, force=force)
