"""Stands in for ssh and for the scripts that it runs. The daemons behind it are real."""

import shlex
from collections import defaultdict
from functools import partial
from ipaddress import IPv4Interface
from types import SimpleNamespace

import trio
from msgspec.structs import replace
from swarmlet import __version__
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines import bundle
from swarmlet.cli.machines.core.facts import DeviceAddress, NodeFacts, SystemFacts
from swarmlet.cli.machines.machine import Machine
from swarmlet.cli.machines.ssh import LoginFailed
from swarmlet.client.dial import DEFAULT_SOCKET
from swarmlet.host.core.checks import PROBLEM, HostCheckResult

from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.laptop.command import COMMAND

#: What the operations return that change nothing in a simulated machine.
_RESULTS = {
    "connect": "",
    "install_packages": (0, ""),
    "listen": None,
    "probe": [],
    "stop_listening": None,
    "prune": None,
}


class Logins:
    """Each machine is reached by its name. Commands must be started with :meth:`run`."""

    def __init__(self, cluster) -> None:
        self.cluster = cluster
        #: The changes that commands have begun on nodes and machines, as in ``"drain n2"``.
        self.steps: list[str] = []
        #: By step: what happens just before it, once.
        self.before: dict = {}
        #: The machines to which swarmlet was copied.
        self.copies: list[str] = []
        #: What a machine does when it is told to reboot.
        self.fates = defaultdict(lambda: "returns")
        #: By a node's name: the wrong machine that a login to that name reaches.
        self.detours: dict[str, str] = {}
        #: By machine: the fields of ``SystemFacts`` and ``NodeFacts`` that differ from those of a
        #: sound installation of this build.
        self.systems = defaultdict(dict)
        self.installations = defaultdict(dict)
        #: By machine: what still differs once this build is activated.
        self.after_activation = defaultdict(dict)
        #: Further operations of the remote program, as functions of a machine and the arguments.
        self.operations = {}

    def run(self, *words, **options):
        return self.cluster.run(*words, on_request=self._note_request, **options)

    def kill_before(self, step: str) -> None:
        self.before[step] = lambda: COMMAND.get().kill()

    def replacements(self) -> list[tuple[object, str, object]]:
        def as_method(function):
            return lambda *arguments, **options: function(*arguments, **options)  # noqa: PLW0108

        names = ("connect", "upload", "check", "request")
        return [(Machine, name, as_method(getattr(self, f"_{name}"))) for name in names]

    def _step(self, step: str) -> None:
        if step in self.before:
            self.before.pop(step)()
            wait(trio.sleep, 0)  # a command that was killed ends here
        self.steps.append(step)

    def _note_request(self, command, request):
        names = {m.last_node_id: name for name, m in self.cluster.machines.items()}
        match request.method, request.path.split("/")[1:]:
            case "DELETE", ["nodes", ident]:
                self._step(f"delete {names[ident]}")
            case "POST", ["swarmlet", "nodes", _, "lead"]:
                self._step("lead")
            case "POST", ["nodes", ident, "update"]:
                node = self.cluster.get(f"/nodes/{ident}")
                for change in _changes(node["Spec"], request.body):
                    step = f"{change} {names[ident]}"
                    # After a conflict, the same change is sent again.
                    if self.steps[-1:] != [step]:
                        self._step(step)
        return self.cluster._scripted_answer(command, request)

    def _target(self, login: Machine):
        machine = self.cluster.machines.get(self.detours.get(login.host, login.host))
        if not (machine and machine.has_power):
            raise LoginFailed(f"cannot run commands on {login.name}")
        return machine

    # The methods of ``Machine``.

    def _connect(self, login: Machine) -> None:
        machine = self._target(login)
        login.system = SystemFacts(
            hostname=self.cluster.machines[login.host].hostname,
            boot_id=f"{machine.name}-{machine.boots}",
            identity=machine.name,
            has_swarmlet="yes" if machine.node_id else "",
            python="python3",
            has_ip="yes",
            addresses=(DeviceAddress("eth0", IPv4Interface(f"{machine.address}/24")),),
            **self.systems[machine.name],
        )
        run_bash = partial(self._run_bash, machine)
        login._session = SimpleNamespace(uses_sudo=False, run_bash=run_bash, close=lambda **_: None)

    def _upload(self, login: Machine) -> None:
        self.copies.append(login.host)
        login.check()

    def _check(self, login: Machine) -> NodeFacts:
        machine = self._target(login)
        facts = _ask_daemon(machine) if machine.is_up else NodeFacts(is_broken=True)
        login.node = replace(facts, **self.installations[machine.name])
        return login.node

    def _request(self, login: Machine, operation: str, **arguments):
        machine = self._target(login)
        if operation == "call_api":
            self._step(f"{arguments['path']} {machine}")
            return _call(machine, **arguments)
        if operation == "uninstall":
            self._step(f"uninstall {machine}")
            return wait(machine.call, "POST", "/swarm/leave?force=1")
        if operation == "activate":
            return self._activate(machine)
        if operation in self.operations:
            return self.operations[operation](machine, **arguments)
        return _RESULTS[operation]

    def _activate(self, machine) -> None:
        self._step(f"activate {machine}")
        self.installations[machine.name] = self.after_activation[machine.name]
        if not machine.is_up:
            machine.power_on()
            self.cluster.until(lambda: machine.is_up)

    # The scripts.

    def _run_bash(self, machine, script: str, _within=0, text: str = "") -> tuple[int, str]:
        if script.startswith("swarmlet "):
            result = self.cluster.run(*shlex.split(script)[3:], on=machine.name, stdin=text)
            return result.status, f"Welcome\n{result.err}{result.out}"
        if script.endswith("; reboot"):
            return self._reboot(machine)
        if "swarmlet-reboot.log" in script:
            program = script.partition('2>&1; "')[2].split()[0]
            self._step(f"{program} {machine}")
            return int(program == "false"), "no space"
        assert script.endswith("check_sources"), script
        return 0, ""

    def _reboot(self, machine) -> tuple[int, str]:
        self._step(f"reboot {machine}")
        fate = self.fates[machine.name]
        if fate == "refuses":
            return 1, "inhibited"
        if fate != "ignores":
            wait(machine.shut_down)
        if fate == "is cut off":
            self.cluster.world.network.cuts |= {(machine.name, n) for n in self.cluster.machines}
        if fate != "dies":
            machine.power_on()
        if fate == "has no daemon":
            machine.is_enabled = False
        raise KeyboardInterrupt if fate == "interrupted" else LoginFailed("lost")


def _changes(old: dict, new: dict) -> list[str]:
    """A node's new availability and role, and "label" if it gets a label of the user."""
    changes = [new[key] for key in ("Availability", "Role") if new[key] != old[key]]
    added = set(new.get("Labels") or ()) - set(old.get("Labels") or ())
    if any(not name.startswith("swarmlet.") for name in added):
        changes.append("label")
    return changes


def _ask_daemon(machine) -> NodeFacts:
    swarm = _call(machine, "GET", "/info")["Swarm"]
    is_member = swarm["LocalNodeState"] != "inactive"
    locked = HostCheckResult("autolock", PROBLEM, "it is locked", "unlock it")
    is_locked = swarm["LocalNodeState"] == "locked"
    return NodeFacts(
        socket=str(DEFAULT_SOCKET),
        version=__version__,
        build=bundle.read_build(),
        is_current=True,
        node_id=swarm["NodeID"],
        is_member=is_member,
        is_manager=swarm["ControlAvailable"],
        has_state=is_member,
        managers=[manager["NodeID"] for manager in swarm["RemoteManagers"] or ()],
        checks=(locked,) if is_locked else (),
    )


def _call(machine, method: str, path: str, body=None, **_):
    answer = wait(machine.call, method, path, body)
    if not answer.ok:
        raise CliError(f"{machine}: {answer.body}")
    return answer.body
