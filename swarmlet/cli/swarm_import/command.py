"""``import``: take over a running Docker Swarm."""

import os
import shlex
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from swarmlet.cli import contexts
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import SERVICE, YES
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import BadValue, CliError, UsageError
from swarmlet.cli.swarm_import import ending
from swarmlet.cli.swarm_import.core.facts import ImportChoices
from swarmlet.cli.swarm_import.restart import resume_nodes
from swarmlet.cli.swarm_import.survey import ImportSides, read_swarm
from swarmlet.cli.swarm_import.takeover import Takeover
from swarmlet.client.api import Client, DaemonUnreachable, Json, RemoteError
from swarmlet.client.dial import DEFAULT_SOCKET, SshAddress

_DOCKER_SOCKET: Final = "unix:///var/run/docker.sock"


class _DockerOverSsh(SshAddress):
    """A Docker Engine on a host that ``ssh`` reaches."""

    __slots__ = ()

    def command(self, options: Sequence[str] = ()) -> list[str]:
        host = "" if self.path == DEFAULT_SOCKET else f"-H {shlex.quote(f'unix://{self.path}')} "
        return [*super().command(options)[:-1], f"docker {host}system dial-stdio"]


def _connect(host: str) -> Client:
    """Connect to a manager of a Docker Swarm. Raises CliError for anything else."""
    certs = Path(os.environ.get("DOCKER_CERT_PATH") or "~/.docker").expanduser()
    address = contexts.parse_host(host, certs)
    client = Client(_DockerOverSsh(*address) if isinstance(address, SshAddress) else address)
    advice = "name a manager of the Docker Swarm, such as ssh://root@manager"
    try:
        info = client.get("/info").get("Swarm") or {}
    except DaemonUnreachable as error:
        raise CliError(f"cannot reach Docker on {host}", why=error.why, advice=advice) from error
    if info.get("LocalNodeState") == "locked":
        raise CliError(f"the manager on {host} is locked", advice="run docker swarm unlock there")
    if not info.get("ControlAvailable"):
        raise CliError(f"{host} is no manager of a Docker Swarm", advice=advice)
    if client.node_id():
        raise CliError(f"{host} is swarmlet, not Docker", advice=advice)
    return client


def _pairs(flag: str, texts: tuple[str, ...]) -> dict[str, str]:
    pairs: dict[str, str] = {}
    for name, _, value in (text.rpartition("=") for text in texts):
        if not (name and value) or pairs.setdefault(name, value) != value:
            raise BadValue(f"{flag}: give each name once, as NAME=NODE")
    return pairs


def _require_support(app: App) -> None:
    try:
        app.client.post("/swarmlet/services/check", {})
    except RemoteError as error:
        if error.status == 404:
            raise CliError("the cluster is too old to import", advice="swarmlet upgrade") from error
        if error.status != 400:
            raise


@click.command(
    epilog=example(
        "swarmlet import ssh://root@old-manager --dry-run",
        "swarmlet import ssh://root@old-manager --node old-db=db1",
        "swarmlet import ssh://root@old-manager --undo",
    )
)
@click.option("--dry-run", is_flag=True, help="Only report what would differ or be refused.")
@click.option("--undo", is_flag=True, help="Go back to the Swarm, with all that was written since.")
@click.option("--old-data", is_flag=True, help="With --undo: do not copy new writes back.")
@click.option("--finish", is_flag=True, help="Let the cluster's machines leave the Swarm for good.")
@click.option(
    "--node", "nodes", multiple=True, metavar="OLD=NEW",
    help="The cluster's node for a node of the Swarm.",
)  # fmt: skip
@click.option(
    "--volume", "volumes", multiple=True, metavar="NAME=NODE",
    help="The Swarm's node whose data of a volume counts, or none.",
)  # fmt: skip
@click.option("--skip", multiple=True, type=SERVICE, help="Leave a service in the Swarm.")
@click.option(
    "--with-registry-auth", "auth", is_flag=True, help="Send your registry logins to the nodes."
)
@click.option(
    "--timeout", default="10m", show_default=True, metavar="TIME",
    help="Stop waiting for tasks after this time.",
)  # fmt: skip
@YES
@click.argument("host", default="")
@pass_app
def import_swarm(app: App, /, host: str, timeout: str, **how: Json) -> None:
    """Take over a Docker Swarm, with its services, secrets and data.

    HOST is a manager of the Swarm, as in DOCKER_HOST, which is the default. The command reports
    what would differ, and asks before it changes anything. Run again, it goes on where it stopped.
    """
    if how["dry_run"] + how["undo"] + how["finish"] > 1 or how["old_data"] > how["undo"]:
        raise UsageError("give one of --dry-run, --undo and --finish; --old-data needs --undo")
    how |= {"nodes": _pairs("--node", how["nodes"]), "volumes": _pairs("--volume", how["volumes"])}
    limit = parse_timeout(timeout)
    with ExitStack() as stack:
        swarm = _connect(host or os.environ.get("DOCKER_HOST") or _DOCKER_SOCKET)
        stack.callback(swarm.close)
        _require_support(app)
        for number in (signal.SIGTERM, signal.SIGHUP):  # the temporary tasks are still removed
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        sides = ImportSides(app, swarm, with_auth=how["auth"])
        if (how["undo"] or how["finish"]) and not sides.store.exists:
            raise CliError("this cluster has no unfinished import of that Swarm")
        if sides.store.record.is_undoing and not how["undo"]:
            raise CliError("the way back was interrupted", advice="run the command with --undo")
        action = _undo if how["undo"] else _finish if how["finish"] else _import
        action(stack, sides, limit, how)


def _import(stack: ExitStack, sides: ImportSides, limit: float | None, how: Json) -> None:
    app = sides.app
    sides.connect_swarm(stack)
    sides.connect_cluster(stack)
    choices = ImportChoices(how["nodes"], how["volumes"], frozenset(how["skip"]))
    takeover = Takeover(sides, choices, limit)
    takeover.report()
    if how["dry_run"]:
        return
    if takeover.plan.services:
        question = "The services stop in the Swarm, and start in the cluster."
        app.confirm(question, assume_yes=how["yes"])
    takeover.run()
    app.note(f"services that the cluster has taken over: {len(sides.store.record.done)}")
    if any(not transfer.copies for transfer in sides.store.record.transfers):
        app.warn(
            "until --finish, docker on these machines still reaches the Swarm, where the imported "
            "stacks fail to deploy but a new service can mount their data; deploy to the cluster"
        )
    app.note("the same command with --undo goes back; with --finish, it ends the import for good")


def _undo(stack: ExitStack, sides: ImportSides, limit: float | None, how: Json) -> None:
    data = "without what they wrote in the cluster" if how["old_data"] else "with their new data"
    question = f"The imported services are removed, and start in the Swarm {data}."
    sides.app.confirm(question, assume_yes=how["yes"])
    resume_nodes(sides)  # a killed run may have left some paused, and they accept no task
    sides.connect_swarm(stack, writes=True)
    sides.connect_cluster(stack)
    ending.undo(sides, limit, old_data=how["old_data"])


def _finish(stack: ExitStack, sides: ImportSides, _limit: float | None, how: Json) -> None:
    swarm = read_swarm(sides.swarm)
    ending.require_complete(sides, swarm)
    question = "The cluster's machines leave the Swarm. After that, there is no way back."
    sides.app.confirm(question, assume_yes=how["yes"])
    sides.connect_cluster(stack)
    ending.finish(sides, swarm)
