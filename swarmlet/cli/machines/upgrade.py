"""``upgrade``: bring all nodes to the client's version over ssh."""

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FILE, NODE
from swarmlet.cli.machines.rolling_upgrade import upgrade_cluster
from swarmlet.client.api import Json


@click.command(
    epilog=example(
        "swarmlet upgrade",
        "swarmlet upgrade --passphrase-file ~/passphrase --skip wrk-3 admin@192.0.2.7",
    )
)
@click.option(
    "--skip", multiple=True, type=NODE, metavar="NODE", help="Leave this node out; repeatable."
)
@click.option(
    "--passphrase-file",
    type=FILE,
    metavar="FILE",
    help="Seal the backup with the first line of FILE (default: a passphrase that swarmlet keeps).",
)
@click.option(
    "--allow-older", is_flag=True, help="Also replace newer builds of the same version number."
)
@click.argument("machine", nargs=-1)
@pass_app
def upgrade(app: App, machine: tuple[str, ...], skip: tuple[str, ...], **options: Json) -> None:
    """Upgrade all nodes to this client's version over ssh, one at a time, after a backup.

    No container is touched. The command stops at the first node that is not well afterwards;
    repeat it to continue. It also repairs nodes: missing packages or files, and a replaced Python.

    Nodes are reached as setup and node add reached them, or else by their host names and addresses.
    Name a MACHINE (USER@HOST) only for a node that is not found in these ways.
    """
    upgrade_cluster(app, machine, skip, **options)
