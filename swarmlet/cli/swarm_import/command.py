"""``import``: take over a running Docker Swarm."""

import os
import shlex
import signal
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import click

from swarmlet.cli import contexts
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import SERVICE, YES
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import BadValue, CliError, UsageError
from swarmlet.cli.machines import ssh
from swarmlet.cli.machines.machine import Machine, closing_all, connect_all
from swarmlet.cli.service.wait import StillStarting
from swarmlet.cli.swarm_import import ending, helpers
from swarmlet.cli.swarm_import.core.facts import ImportChoices
from swarmlet.cli.swarm_import.restart import resume_nodes
from swarmlet.cli.swarm_import.survey import ImportSides, read_swarm
from swarmlet.cli.swarm_import.takeover import Takeover
from swarmlet.client.api import Client, DaemonUnreachable, RemoteError
from swarmlet.client.dial import DEFAULT_SOCKET, SshAddress
from swarmlet.errors import SwarmletError
from swarmlet.model.json_types import Json

#: The least seconds for each wait on the way back from a failure. If a short ``--timeout`` broke it
#: off, the services would run nowhere.
_RESCUE_LIMIT: Final = 600.0

_DOCKER_SOCKET: Final = "unix:///var/run/docker.sock"
_NAME_A_MANAGER: Final = "name a manager of the Docker Swarm, such as root@manager"


class _DockerOverSsh(SshAddress):
    """A Docker Engine on a host that ``ssh`` reaches."""

    __slots__ = ()

    def command(self, options: Sequence[str] = ()) -> list[str]:
        host = [] if self.path == DEFAULT_SOCKET else ["-H", f"unix://{self.path}"]
        sudo = ["sudo", "-n"] if self.sudo else []
        words = [*sudo, "docker", *host, "system", "dial-stdio"]
        return self.ssh_command(shlex.join(words), options)


def _connect(app: App, host: str) -> tuple[Client, Json]:
    """Connect to a Docker Engine; returns its ``/info`` too. Raises CliError."""
    if host.startswith("/") or ("://" in host and not host.startswith("ssh://")):
        certs = Path(os.environ.get("DOCKER_CERT_PATH") or "~/.docker").expanduser()
        client = Client(contexts.parse_host(host, certs))
    else:
        address = _DockerOverSsh(*ssh.parse_destination(host))
        with suppress(DaemonUnreachable):  # the group docker needs no sudo
            return (client := Client(address)), client.get("/info")
        with closing_all([machine := Machine(app, address)]):
            connect_all(app, [machine])
            client = Client(address._replace(sudo=machine.session.uses_sudo))
    try:
        return client, client.get("/info")
    except DaemonUnreachable as error:
        message = f"cannot reach Docker on {host}"
        raise CliError(message, why=error.why, advice=_NAME_A_MANAGER) from error


def _require_manager(client: Client, host: str, state: Json) -> None:
    if state.get("LocalNodeState") == "locked":
        raise CliError(f"the manager on {host} is locked", advice="run docker swarm unlock there")
    if not state.get("ControlAvailable"):
        raise CliError(f"{host} is no manager of a Docker Swarm", advice=_NAME_A_MANAGER)
    if client.node_id():
        raise CliError(f"{host} is swarmlet, not Docker", advice=_NAME_A_MANAGER)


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
        "swarmlet import root@old-manager --dry-run",
        "swarmlet import root@old-manager --node old-db=db1",
        "swarmlet import root@old-manager --undo",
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

    HOST is a manager of the Swarm: a login as for setup, or an address as in DOCKER_HOST, which is
    the default. The command reports what would differ, and asks before it changes anything. If a
    service fails in the cluster, all go back; a slow one stays. Run again, it goes on where it
    stopped.
    """
    if how["dry_run"] + how["undo"] + how["finish"] > 1 or how["old_data"] > how["undo"]:
        raise UsageError("give one of --dry-run, --undo and --finish; --old-data needs --undo")
    how |= {"nodes": _pairs("--node", how["nodes"]), "volumes": _pairs("--volume", how["volumes"])}
    limit = parse_timeout(timeout)
    host = host or os.environ.get("DOCKER_HOST") or _DOCKER_SOCKET
    with ExitStack() as stack:
        swarm, info = _connect(app, host)
        stack.callback(swarm.close)
        state = info.get("Swarm") or {}
        has_left = (how["undo"] or how["finish"]) and state.get("LocalNodeState") == "inactive"
        if has_left and ending.complete_finish(app, info["ID"]):
            if how["undo"]:
                raise CliError("there is no way back after --finish")
            return
        _require_manager(swarm, host, state)
        _require_support(app)
        for number in (signal.SIGTERM, signal.SIGHUP):  # the temporary tasks are still removed
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        sides = ImportSides(app, swarm, limit, with_auth=how["auth"])
        stack.callback(sides.disconnect)
        for client in (app.client, swarm):
            helpers.clean_up(app, client)
        if (how["undo"] or how["finish"]) and not sides.store.exists:
            raise CliError("this cluster has no unfinished import of that Swarm")
        record = sides.store.record
        if (record.is_undoing and not how["undo"]) or (record.copies_back and how["old_data"]):
            raise CliError("the way back was interrupted", advice="run it with only --undo")
        resume_nodes(sides)  # a killed run may have left some paused, and they accept no task
        try:
            (_undo if how["undo"] else _finish if how["finish"] else _import)(sides, how)
        except SwarmletError as error:
            error.outcome = _state(sides)
            raise
        except KeyboardInterrupt:
            app.warn(f"interrupted; {_state(sides)}")
            raise


def _state(sides: ImportSides) -> str:
    """A text for after an error or ^C: which services are stopped, and how to continue."""
    ways = "import leads to the cluster, and import --undo to the Swarm"
    try:
        stopped = {s.name for s in read_swarm(sides.swarm).services if s.is_stopped}
    except SwarmletError:
        return f"services may be stopped; {ways}"
    if names := ", ".join(sorted(stopped - sides.store.record.done)):
        return f"between the two sides: {names}; {ways}"
    return "no service is left stopped"


@contextmanager
def _or_back(sides: ImportSides, side: str, restore: Callable[[], None]) -> Generator[None]:
    """If the block fails, call ``restore`` to restart the stopped services on ``side``."""
    try:
        yield
    except StillStarting:
        raise  # going back would throw away a start that needs nothing but time
    except SwarmletError as error:
        sides.app.warn(f"the services go back to {side}: {error.message}")
        if sides.limit is not None:
            sides.limit = max(sides.limit, _RESCUE_LIMIT)
        try:
            sides.disconnect()  # a session may be in the middle of an answer
            restore()
        except SwarmletError as other:
            sides.app.warn(f"they cannot go back: {other.message}; {other.advice}")
        raise


def _import(sides: ImportSides, how: Json) -> None:
    def go_back() -> None:
        way = ending.WayBack(sides, staying=set(sides.store.record.done))
        for step in (way.report, partial(way.copy, is_rescue=True), way.switch, way.start):
            step()

    app = sides.app
    sides.connect_swarm()
    sides.connect_cluster()
    takeover = Takeover(sides, ImportChoices(how["nodes"], how["volumes"], frozenset(how["skip"])))
    takeover.report()
    if how["dry_run"]:
        return
    if takeover.plan.services:
        question = "The services stop in the Swarm, and start in the cluster."
        app.confirm(question, assume_yes=how["yes"])
    takeover.copy()
    with _or_back(sides, "the Swarm", go_back):
        takeover.switch()
        takeover.start()
    app.note(f"services that the cluster has taken over: {len(sides.store.record.done)}")
    if any(not transfer.copies for transfer in sides.store.record.transfers):
        app.warn(
            "until --finish, docker on these machines still reaches the Swarm, where the imported "
            "stacks fail to deploy but a new service can mount their data; deploy to the cluster"
        )
    app.note("the same command with --undo goes back; with --finish, it ends the import for good")


def _undo(sides: ImportSides, how: Json) -> None:
    def go_back() -> None:
        sides.connect_cluster()
        Takeover(sides, ImportChoices()).start()

    way = ending.WayBack(sides, old_data=how["old_data"])
    way.report()
    data = "without what they wrote in the cluster" if how["old_data"] else "with their new data"
    question = f"The imported services are removed, and start in the Swarm {data}."
    sides.app.confirm(question, assume_yes=how["yes"])
    way.copy()
    with _or_back(sides, "the cluster", go_back):
        way.switch()
    way.start()


def _finish(sides: ImportSides, how: Json) -> None:
    swarm = read_swarm(sides.swarm)
    ending.require_complete(sides, swarm)
    question = "The cluster's machines leave the Swarm. After that, there is no way back."
    sides.app.confirm(question, assume_yes=how["yes"])
    sides.connect_cluster()
    ending.finish(sides, swarm)
