"""A machine that the client works on over ssh, and steps that run on several at once."""

import json
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.errors import CliError, PartialFailure, render_error
from swarmlet.cli.machines import bundle, ssh
from swarmlet.cli.machines.core.facts import (
    RESULT_MARK,
    NodeFacts,
    SystemFacts,
    parse_script_result,
    parse_system_facts,
)
from swarmlet.cli.machines.core.plan import ClusterNode, is_newer
from swarmlet.client.dial import SshAddress
from swarmlet.client.typed import decode
from swarmlet.errors import SwarmletError
from swarmlet.host.core.checks import HostCheckResult
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.json_types import Json
from swarmlet.model.reboots import PROGRESS
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import one_line
from swarmlet.runtime.systemd import VERSIONS

T = TypeVar("T")

_HERE: Final = Path(__file__).parent

#: Seconds for a step on a machine; the installation of packages is the longest.
_STEP_WITHIN: Final = 1800.0

#: Machines that are worked on at once. A jump host refuses more than ten logins at a time.
_AT_ONCE: Final = 8

_OUTPUT: Final = threading.Lock()

#: msgspec can crash if two threads are the first to use a type.
_DECODER: Final = msgspec.json.Decoder(NodeFacts)


def _script(commands: str, *, engine: str = "yes") -> str:
    """Return a bash script that runs commands with the functions of ``packages.sh``."""
    variables = f"purpose=node engine={engine} python=present again='the command again'"
    variables += f" mark={RESULT_MARK}"
    return f"{variables}\n{(_HERE / 'packages.sh').read_text()}\n{commands}"


def _last_lines(output: str) -> str:
    return " ".join(" ".join(output.splitlines()[-4:]).split())


class Machine:
    """A machine with one ssh session. All methods raise errors that name the machine.

    The order is ``connect``, ``upload``, then any requests.
    """

    def __init__(self, app: App, address: SshAddress, options: Sequence[str] = ()) -> None:
        self.name = ssh.login_name(address)
        self.address = address
        self.options = options
        self.system = SystemFacts()
        self.node = NodeFacts()
        self.was_repaired = False
        self._app = app
        self._session: ssh.SshSession | None = None

    @property
    def session(self) -> ssh.SshSession:
        """The ssh session, after ``connect``."""
        assert self._session is not None
        return self._session

    @property
    def host(self) -> str:
        """The name or address by which ssh reaches the machine."""
        return self.address.destination.rpartition("@")[2]

    @property
    def url(self) -> str:
        """The address of the machine's daemon, for a context."""
        path = Path(self.node.socket)
        return str(self.address._replace(path=path, sudo=self.session.uses_sudo))

    def report(self, text: str, *, done: bool = True) -> None:
        """Print a step of this machine that is done, or that has begun."""
        line = f" ✓ {self.name}: {text}" if done else f" · {self.name}: {text} …"
        with _OUTPUT:
            self._app.note(one_line(line))

    def connect(self) -> None:
        """Log in, and read the facts about the system."""
        self.close()
        self._session = ssh.SshSession(self.address, self.options)
        self._session.become_root()
        self._inspect()

    def close(self, *, wait: bool = True) -> None:
        if self._session is not None:
            session, self._session = self._session, None
            session.close(wait=wait)

    def _inspect(self) -> None:
        status, output = self.session.run_bash(_script((_HERE / "inspect.sh").read_text()))
        self.system = parse_system_facts(output)
        if status or self.system.kernel != "Linux":
            raise CliError(
                f"{self.name} is not a Linux machine with bash",
                why=ssh.last_line(output) if status else f"it runs {self.system.kernel}",
                advice="use Debian or Ubuntu",
            )

    @property
    def lacks_basics(self) -> bool:
        """Whether the machine needs packages before it can be checked completely."""
        return not (self.system.python and self.system.has_ip)

    def run_function(self, name: str) -> None:
        """Run a function of ``packages.sh``. Raises its error as CliError."""
        status, output = self.session.run_bash(_script(name), _STEP_WITHIN)
        if status:
            result = parse_script_result(output)
            if not result.error:  # bash has ended it
                raise CliError(f"{self.name}: {result.printed.strip()}")
            why = _last_lines(result.before_error)
            raise CliError(f"{self.name}: {result.error}", why=why, advice=result.advice)

    def upload(self) -> None:
        """Copy the client's version into a folder of its own, and run the checks from there.

        The machine removes that folder at the end of the session, unless it was activated.
        """
        if self.lacks_basics:
            self.report("installing Python and iproute2, which the checks need", done=False)
            self.run_function("install_basics")
            self._inspect()
        version, digest, _ = bundle.read_build()
        folder = VERSIONS / f"{version}-{digest}-py{self.system.python_version}"
        source = (_HERE / "remote/unpack.py").read_text()
        self.session.replace_shell([self.system.python, "-I", "-c", source, ssh.MARK, str(folder)])
        if self._receive():
            self.report(f"copying swarmlet {folder.name}, which the checks need", done=False)
            archive = bundle.pack(self.system.platform)
            self.session.send(b"%d\n%b" % (len(archive), archive))
        with self._app.note_if_slow(f" · {self.name}: checking the machine …"):
            self._receive()
            self.check()

    def request(self, operation: str, **arguments: object) -> Json:
        """Run an operation of :mod:`swarmlet.cli.machines.remote` there; returns its result."""
        line = json.dumps({"operation": operation, "arguments": arguments})
        self.session.send(f"{line}\n".encode())
        return self._receive()

    def _receive(self) -> Json:
        reply = json.loads(self.session.receive(_STEP_WITHIN)[0])
        if "error" in reply:
            message = f"{self.name}: {reply['error']}"
            raise CliError(message, why=reply.get("why", ""), advice=reply["advice"])
        return reply["result"]

    def run(self, name: str, script: str, within: float = 120.0, *, text: str = "") -> str:
        """Run a script before ``upload``; returns its output. Raises CliError if it fails."""
        status, output = self.session.run_bash(script, within, text)
        if status:
            message = f"{self.name}: {name} failed with status {status}"
            raise CliError(message, why=_last_lines(output), advice="correct that on the machine")
        return output

    def check(self) -> NodeFacts:
        """Run doctor's checks on the machine, and update ``node``."""
        self.node = _DECODER.decode(json.dumps(self.request("check")))
        return self.node

    def call_api(self, method: str, path: str, body: Json = None, **options: float) -> Json:
        """Send a request to the machine's daemon. The one option is a longer ``timeout``."""
        return self.request("call_api", method=method, path=path, body=body, **options)

    def install_packages(self) -> str:
        """Install the missing packages, and start the engine; returns why that failed, or ""."""
        script = _script(
            "install_required; install_optional",
            engine="running" if self.node.has_engine else "yes",
        )
        with self._app.note_if_slow(f" · {self.name}: installing the system's packages …"):
            status, output = self.request(
                "install_packages", script=script, start_engine=not self.node.has_engine
            )
        result = parse_script_result(output)
        if result.installed:
            self.was_repaired = True
            self.report(f"installed {', '.join(result.installed)}")
        for warning in result.warnings:
            self._app.warn(f"{self.name}: {warning}")
        return _last_lines(result.printed) if status else ""

    def complete(self) -> None:
        """Repair a node's installation, and install its missing packages."""
        self.repair()
        if failure := self.install_packages():
            self._app.warn(f"{self.name}: {failure}")

    def refuse_downgrade(self, *, allow_older: bool = False) -> None:
        """Raise CliError if the client's code is older than the machine's, or may be on a node."""
        self._refuse_downgrade(self.node, allow_older=allow_older)

    def refuse_evident_downgrade(self, *, allow_older: bool) -> None:
        """Refuse a node's downgrade before ``upload``, if its build is known without that."""
        if self.system.build.digest:
            facts = NodeFacts(build=self.system.build, has_state=True)
            self._refuse_downgrade(facts, allow_older=allow_older)

    def _refuse_downgrade(self, facts: NodeFacts, *, allow_older: bool) -> None:
        own, build = bundle.read_build(), facts.build
        version = facts.version or build.version
        if is_newer(version, own.version):
            raise CliError(
                f"{self.name} has swarmlet {version}, and this client's {own.version} would be a "
                "downgrade",
                advice="install the newer client on this computer; for the way back to an earlier "
                "version, see docs/installing.md",
            )
        if allow_older or build.digest == own.digest or version not in {own.version, ""}:
            return
        is_known = own.times and build.times
        if own.times < build.times if is_known else facts.has_state:
            way = "; to replace it anyway: swarmlet upgrade --allow-older"
            raise CliError(
                f"this client's build of swarmlet {own.version} {'is' if is_known else 'may be'} "
                f"older than the one on {self.name}",
                advice=f"use the client that installed it{way if facts.has_state else ''}",
            )

    def repair(self, *, allow_older: bool = False) -> None:
        """Restore a node's ``swarmlet`` command, unit and daemon. A running daemon is not touched.

        The node keeps its version if that still works, and gets the client's otherwise.
        """
        if not self.node.is_broken:
            return
        self.was_repaired = True
        if self.node.program:
            with suppress(CliError):
                self.request("activate", installed=self.node.program, restarts=False)
        if self.check().is_broken:
            self.refuse_downgrade(allow_older=allow_older)
            self.request("activate", restarts=False)
            self.check()
        self.report("repaired its command and its service")

    def repair_or_reset(self) -> None:
        """Repair a node. If its state is damaged, set that aside, so that it is in no cluster."""
        try:
            self.repair()
        except CliError:
            self.refuse_downgrade()  # a newer release's state is not damaged, only unreadable
            if not (folder := self.request("set_damaged_state_aside")):
                raise
            self.report(f"its state is damaged, and was set aside in {folder}; its volumes stay")
            self.check()

    def refuse(self, problems: Sequence[HostCheckResult], verdict: str, why: str = "") -> None:
        """Raise CliError for the problems that doctor found, if there are any."""
        if problems:
            fixes = "; ".join(problem.fix for problem in problems)
            raise CliError(
                f"{self.name} {verdict}: {'; '.join(problem.detail for problem in problems)}",
                why=why,
                advice=f"on that machine: {fixes}",
            )


def parse_nodes(documents: Json) -> list[ClusterNode]:
    return list(map(cluster_node, decode(documents, list[ApiNode])))


def cluster_node(node: ApiNode) -> ClusterNode:
    manager = node.manager_status
    return ClusterNode(
        id=node.id,
        hostname=node.description.hostname,
        address=node.status.addr,
        is_ready=node.status.state == "ready",
        manager_address=manager.addr,
        is_leader=manager.leader,
        is_reachable=manager.reachability in ("", "reachable"),  # a worker has none
        reboot=PROGRESS.read(node.spec.labels),
        is_active=node.spec.availability in ("", "active"),
        is_behind_nat=node.connectivity is not None and node.connectivity.behind_nat,
    )


def try_each(items: Sequence[T], step: Callable[[T], object]) -> list[tuple[T, SwarmletError]]:
    """Run a step for several items at once; returns those for which it failed, with the errors."""
    pool = ThreadPoolExecutor(_AT_ONCE)
    failures: list[tuple[T, SwarmletError]] = []
    try:
        for item, future in [(item, pool.submit(step, item)) for item in items]:
            try:
                future.result()
            except SwarmletError as error:
                failures.append((item, error))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # after ^C, the sessions end the threads
    return failures


def raise_all(app: App, errors: Sequence[SwarmletError]) -> None:
    """Raise the only error, or print several and raise PartialFailure."""
    distinct = list({error.message: error for error in errors}.values())
    if len(distinct) == 1:
        raise distinct[0]
    for error in distinct:
        console.echo(render_error(error, color=app.uses_color(err=True)), err=True)
    if distinct:
        raise PartialFailure(f"{len(errors)} machines failed", advice="see the errors above")


def run_on_each(app: App, machines: Sequence[Machine], step: Callable[[Machine], object]) -> None:
    """Run a step on several machines at once, and raise their errors when all have ended."""
    raise_all(app, [error for _, error in try_each(machines, step)])


def can_prompt(app: App) -> bool:
    """Whether ssh can ask the user about a host key."""
    return sys.stdin.isatty() and app.is_terminal(err=True)


def connect_all(app: App, machines: Sequence[Machine]) -> None:
    """Log in to machines. On a terminal, ssh asks about unknown host keys, one at a time."""
    failures = dict(try_each(machines, Machine.connect))
    unknown = [m for m, error in failures.items() if isinstance(error, ssh.HostKeyUnknown)]
    if can_prompt(app):
        for machine in unknown:
            ssh.ask_for_host_key(machine.address, machine.options)
            del failures[machine]
        failures.update(try_each(unknown, Machine.connect))
    raise_all(app, list(failures.values()))


@contextmanager
def closing_all(machines: Sequence[Machine]) -> Generator[None]:
    """End the sessions of machines afterwards. After ^C, the machines clean up by themselves."""
    is_interrupted = False
    try:
        yield
    except KeyboardInterrupt:
        is_interrupted = True
        raise
    finally:
        try_each(machines, lambda machine: machine.close(wait=not is_interrupted))
