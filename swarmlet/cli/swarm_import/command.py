"""``import``: take over a running Docker Swarm, or a project of Docker Compose."""

import os
import shlex
import signal
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypedDict, Unpack

import click

from swarmlet.cli import contexts
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.common.options import FILE, SERVICE, YES
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import BadValue, CliError, UsageError
from swarmlet.cli.machines import ssh
from swarmlet.cli.machines.machine import Machine, closing_all, connect_all
from swarmlet.cli.service.wait import StillStarting
from swarmlet.cli.swarm_import import ending, helpers, project_ending
from swarmlet.cli.swarm_import.core.facts import ImportChoices
from swarmlet.cli.swarm_import.project_ending import ProjectWayBack
from swarmlet.cli.swarm_import.project_sides import ProjectSides, projects_on
from swarmlet.cli.swarm_import.project_takeover import ProjectTakeover
from swarmlet.cli.swarm_import.restart import resume_nodes
from swarmlet.cli.swarm_import.survey import ImportSides, MachineSides, read_swarm
from swarmlet.cli.swarm_import.takeover import Takeover
from swarmlet.client.api import Client, DaemonUnreachable, RemoteError, is_unknown_route
from swarmlet.client.dial import DEFAULT_SOCKET, SshAddress
from swarmlet.errors import SwarmletError
from swarmlet.model import capabilities
from swarmlet.model.api.service_checks import CHECK_SERVICE
from swarmlet.model.json_types import Json
from swarmlet.stack.compose.renaming import fit_service_name

#: The least seconds for each wait on the way back from a failure. If a short ``--timeout`` broke it
#: off, the services would run nowhere.
_RESCUE_LIMIT: Final = 600.0

_DOCKER_SOCKET: Final = "unix:///var/run/docker.sock"
_NAME_A_MANAGER: Final = "name a manager of the Docker Swarm, such as root@manager"
_NAME_A_MACHINE: Final = "name the Compose project's machine or a Swarm's manager, as in root@old"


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
        raise CliError(message, why=error.why, advice=_NAME_A_MACHINE) from error


def _require_manager(host: str, state: Json) -> None:
    if state.get("LocalNodeState") == "locked":
        raise CliError(f"the manager on {host} is locked", advice="run docker swarm unlock there")
    if not state.get("ControlAvailable"):
        advice = f"{_NAME_A_MANAGER}; for a Compose project, add --project NAME"
        raise CliError(f"{host} is no manager of a Docker Swarm", advice=advice)


def _choose_project(app: App, engine: Client, info: Json, host: str, wanted: str) -> str:
    """The Compose project to import. Raises CliError unless it is named, or the only one."""
    names = projects_on(app, engine, info)
    if not names:
        raise CliError(
            f"{host} is no manager of a Docker Swarm, and has no containers of Docker Compose",
            advice=f"{_NAME_A_MACHINE}; after docker compose down, run docker compose create there",
        )
    if wanted in names or (not wanted and len(names) == 1):
        return wanted or names[0]
    problem = f"no Compose project {wanted}" if wanted else "several Compose projects"
    raise CliError(f"{host} has {problem}", advice=f"give --project with one of {', '.join(names)}")


def _pairs(flag: str, texts: tuple[str, ...]) -> dict[str, str]:
    pairs: dict[str, str] = {}
    for name, _, value in (text.rpartition("=") for text in texts):
        if not (name and value) or pairs.setdefault(name, value) != value:
            raise BadValue(f"{flag}: give each name once, as NAME=NODE")
    return pairs


def _require_support(app: App) -> None:
    try:
        app.client.post(CHECK_SERVICE.path, {})
    except RemoteError as error:
        if is_unknown_route(error):
            raise CliError("the cluster is too old to import", advice="swarmlet upgrade") from error
        if error.status != 400:
            raise


class _ImportOptions(TypedDict):
    dry_run: bool
    undo: bool
    old_data: bool
    finish: bool
    project: str
    files: tuple[str, ...]
    env_files: tuple[str, ...]
    use_files: bool
    nodes: tuple[str, ...]
    volumes: tuple[str, ...]
    skip: tuple[str, ...]
    auth: bool
    yes: bool


@click.command(
    epilog=example(
        "swarmlet import root@old --project shop --dry-run",
        "swarmlet import root@old-manager --dry-run",
        "swarmlet import root@old-manager --node old-db=db1",
        "swarmlet import root@old-manager --undo",
    )
)
@click.option("--dry-run", is_flag=True, help="Only report what would differ or be refused.")
@click.option(
    "--undo", is_flag=True, help="Move the services back, with the data written since the import."
)
@click.option("--old-data", is_flag=True, help="With --undo: do not copy new writes back.")
@click.option("--finish", is_flag=True, help="Leave the Swarm, or remove Compose's containers.")
@click.option("-p", "--project", default="", metavar="NAME", help="The Compose project to import.")
@click.option(
    "-c", "--compose-file", "files", multiple=True, metavar="FILE", type=FILE,
    help="A copy of the project's file, in place of that on HOST.",
)  # fmt: skip
@click.option(
    "--env-file", "env_files", multiple=True, metavar="FILE", type=FILE,
    help="With -c: the file with the variables, in place of .env.",
)  # fmt: skip
@click.option(
    "--use-files", is_flag=True, help="Where a project's containers differ, run what its files say."
)
@click.option(
    "--node", "nodes", multiple=True, metavar="OLD=NEW",
    help="The cluster's node for a node of the Swarm, or for the project's machine.",
)  # fmt: skip
@click.option(
    "--volume", "volumes", multiple=True, metavar="NAME=NODE",
    help="The Swarm node to take this volume's data from; none gives an empty volume.",
)  # fmt: skip
@click.option("--skip", multiple=True, type=SERVICE, help="Leave a service where it is.")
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
def import_swarm(app: App, /, host: str, timeout: str, **how: Unpack[_ImportOptions]) -> None:
    """Take over a Compose project or a Docker Swarm, with its services, secrets and data.

    HOST is the project's machine, or a manager of the Swarm: a login as for setup, or an address as
    in DOCKER_HOST, which is the default. The command reports what would differ, and asks before it
    changes anything. If a service fails in the cluster, all services are moved back. A service that
    is only slow to start stays in the cluster. If you run the command again, it continues where it
    stopped.
    """
    if how["dry_run"] + how["undo"] + how["finish"] > 1 or how["old_data"] > how["undo"]:
        raise UsageError("give one of --dry-run, --undo and --finish; --old-data needs --undo")
    if how["env_files"] and not how["files"]:
        raise UsageError("--env-file needs -c", advice="without it, the files on HOST are used")
    _node_choices(how)  # refuses a wrong value before anything is contacted
    limit = parse_timeout(timeout)
    host = host or os.environ.get("DOCKER_HOST") or _DOCKER_SOCKET
    with ExitStack() as stack:
        engine, info = _connect(app, host)
        stack.callback(engine.close)
        state = info.get("Swarm") or {}
        is_in_swarm = state.get("LocalNodeState") not in {"inactive", "", None}
        has_left = (how["undo"] or how["finish"]) and not (is_in_swarm or how["project"])
        if has_left and ending.complete_finish(app, info["ID"]):
            if how["undo"]:
                raise CliError("there is no way back after --finish")
            return
        if engine.node_id():
            raise CliError(f"{host} is swarmlet, not Docker", advice=_NAME_A_MACHINE)
        for number in (signal.SIGTERM, signal.SIGHUP):  # the temporary tasks are still removed
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        if how["project"] or not (is_in_swarm or state.get("ControlAvailable")):
            name = _choose_project(app, engine, info, host, how["project"])
            _run_for_project(
                stack, ProjectSides(app, engine, name, limit, with_auth=how["auth"]), how
            )
            return
        _require_manager(host, state)
        if how["files"] or how["use_files"]:
            raise UsageError("-c and --use-files are for a Compose project", advice="add --project")
        _require_support(app)
        _run_for_swarm(stack, ImportSides(app, engine, limit, with_auth=how["auth"]), how)


def _node_choices(how: _ImportOptions) -> ImportChoices:
    """The nodes that ``--node`` and ``--volume`` choose. Raises BadValue."""
    return ImportChoices(_pairs("--node", how["nodes"]), _pairs("--volume", how["volumes"]))


def _run_for_swarm(stack: ExitStack, sides: ImportSides, how: _ImportOptions) -> None:
    stack.callback(sides.disconnect)
    for client in (sides.app.client, sides.swarm):
        helpers.clean_up(sides.app, client)
    if (how["undo"] or how["finish"]) and not sides.store.exists:
        raise CliError("this cluster has no unfinished import of that Swarm")
    _require_resumable(sides, how)
    resume_nodes(sides)  # a killed run may have left some paused, and they accept no task
    with _explaining(sides, partial(_state, sides)):
        if how["undo"]:
            _undo(sides, how)
        elif how["finish"]:
            _finish(sides, how)
        else:
            _import(sides, how)


def _require_resumable(sides: MachineSides, how: _ImportOptions) -> None:
    record = sides.store.record
    if (record.is_undoing and not how["undo"]) or (record.copies_back and how["old_data"]):
        raise CliError("the way back was interrupted", advice="run it with only --undo")


@contextmanager
def _explaining(sides: MachineSides, state: Callable[[], str]) -> Generator[None]:
    """After an error or ^C in the block, tell the user where the imported services now run."""
    try:
        yield
    except SwarmletError as error:
        error.outcome = state()
        sides.store.note_stop()
        raise
    except KeyboardInterrupt:
        sides.app.warn(f"interrupted; {state()}")
        sides.store.note_stop()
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
def _or_back(sides: MachineSides, side: str, restore: Callable[[], None]) -> Generator[None]:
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


def _import(sides: ImportSides, how: _ImportOptions) -> None:
    def go_back() -> None:
        way = ending.WayBack(sides, staying=set(sides.store.record.done))
        for step in (way.report, partial(way.copy, is_rescue=True), way.switch, way.start):
            step()

    app = sides.app
    sides.connect_swarm()
    sides.connect_cluster()
    takeover = Takeover(sides, _node_choices(how)._replace(skipped=frozenset(how["skip"])))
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


def _undo(sides: ImportSides, how: _ImportOptions) -> None:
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


def _finish(sides: ImportSides, how: _ImportOptions) -> None:
    swarm = read_swarm(sides.swarm)
    ending.require_complete(sides, swarm)
    question = "The cluster's machines leave the Swarm. After that, there is no way back."
    sides.app.confirm(question, assume_yes=how["yes"])
    sides.connect_cluster()
    ending.finish(sides, swarm)


# --- a Compose project ----------------------------------------------------------------------------


def _run_for_project(stack: ExitStack, sides: ProjectSides, how: _ImportOptions) -> None:
    app = sides.app
    if manager_lacks(app, capabilities.COMPOSE_PROJECTS):
        raise CliError("the cluster is too old for a Compose project", advice="swarmlet upgrade")
    stack.callback(sides.disconnect)
    helpers.clean_up(app, app.client)
    if (how["undo"] or how["finish"]) and not sides.store.record.project:
        raise CliError(f"this cluster has no unfinished import of the project {sides.name}")
    sides.require_own_record()
    _require_resumable(sides, how)
    with _explaining(sides, partial(_project_state, sides)):
        if how["undo"]:
            _undo_project(sides, how)
        elif how["finish"]:
            _finish_project(sides, how)
        else:
            _import_project(sides, how)


def _project_state(sides: ProjectSides) -> str:
    record = sides.store.record
    if not record.containers:
        return f"the project is as it was on {sides.machine}"
    if record.done and not record.halted:
        return "the services are in the cluster"
    ways = f"import leads to the cluster, and import --undo to {sides.machine}"
    return f"the project is between the two sides; {ways}"


def _import_project(sides: ProjectSides, how: _ImportOptions) -> None:
    def go_back() -> None:
        way = ProjectWayBack(sides)
        for step in (way.report, partial(way.copy, is_rescue=True), way.switch, way.start):
            step()

    app = sides.app
    if sides.store.record.done:
        # A second deployment would take back what the user has deployed since.
        if not how["dry_run"]:
            project_ending.resume_stack(sides)
        app.note(f"the project {sides.name} is imported; --undo goes back, and --finish ends that")
        return
    choices = _node_choices(how)._replace(
        skipped=frozenset(fit_service_name(sides.name, name) for name in how["skip"]),
        files=how["files"],
        env_files=how["env_files"],
        uses_files=how["use_files"],
    )
    sides.connect_engine()
    sides.connect_cluster()
    takeover = ProjectTakeover(sides, choices)
    takeover.report()
    if how["dry_run"]:
        return
    question = f"The project {sides.name} stops on {sides.machine}, and starts in the cluster."
    app.confirm(question, assume_yes=how["yes"])
    takeover.copy()
    with _or_back(sides, sides.machine, go_back):
        takeover.switch()
        project_ending.resume_stack(sides)
        takeover.start()
    takeover.conclude()
    app.note("the same command with --undo goes back; with --finish, it ends the import for good")


def _undo_project(sides: ProjectSides, how: _ImportOptions) -> None:
    way = ProjectWayBack(sides, old_data=how["old_data"])
    way.report()
    data = "without what it wrote in the cluster" if how["old_data"] else "with its new data"
    question = f"The stack {sides.name} is removed, and starts on {sides.machine} {data}."
    sides.app.confirm(question, assume_yes=how["yes"])
    way.copy()
    with _or_back(sides, "the cluster", partial(project_ending.resume_stack, sides)):
        way.switch()
    way.start()


def _finish_project(sides: ProjectSides, how: _ImportOptions) -> None:
    project_ending.require_running(sides)
    question = f"The project's containers on {sides.machine} are removed. There is no way back."
    sides.app.confirm(question, assume_yes=how["yes"])
    project_ending.finish_project(sides)
