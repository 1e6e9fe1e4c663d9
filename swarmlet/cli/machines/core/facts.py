"""What ``setup`` and ``upgrade`` find out about a machine."""

import re
from collections import defaultdict
from contextlib import suppress
from ipaddress import IPv4Interface
from typing import Final, NamedTuple

import msgspec

from swarmlet.host.core.checks import PROBLEM, HostCheckResult

#: The beginnings of the names of devices that lead to containers and virtual machines.
_LOCAL_DEVICES: Final = (
    *("docker", "br-", "podman", "cni", "veth", "virbr", "lxcbr", "lxdbr", "flannel", "cali"),
    *("swl", "sl-"),
)

#: Checks that a setting of the cluster can fail on a sound machine. As the machine's problems,
#: they would stop an upgrade halfway, and fail the replacement of a lost manager.
_SETTING_CHECKS: Final = frozenset({"lego"})


class DeviceAddress(NamedTuple):
    device: str
    interface: IPv4Interface

    @property
    def ip(self) -> str:
        """The address without its prefix length."""
        return str(self.interface.ip)


class PythonPlatform(NamedTuple):
    """What binary libraries must be built for: ``3.11``, ``x86_64`` and ``glibc 2.36``."""

    python: str
    architecture: str
    libc: str


class SystemFacts(NamedTuple):
    """The output of ``inspect.sh``, which needs no Python on the machine.

    ``identity`` is equal for two logins to one machine, ``disk`` for machines that would share a
    state directory. ``python`` is the path of a usable Python, or "". ``has_swarmlet``: it has the
    command, or a folder of its state or settings.
    """

    hostname: str = ""
    kernel: str = ""
    architecture: str = ""
    libc: str = ""
    system: str = ""
    boot_id: str = ""
    identity: str = ""
    disk: str = ""
    has_ip: str = ""
    python: str = ""
    python_version: str = ""
    has_swarmlet: str = ""
    build_folder: str = ""
    build_times: str = ""
    addresses: tuple[DeviceAddress, ...] = ()

    @property
    def platform(self) -> PythonPlatform:
        return PythonPlatform(self.python_version, self.architecture, self.libc)

    @property
    def build(self) -> "Build":
        """The machine's build if ``setup`` or ``upgrade`` installed it; else an empty one."""
        times = tuple(int(word) for word in self.build_times.split() if word.isdecimal())
        return build_of_folder(self.build_folder)._replace(times=times)


def parse_system_facts(output: str) -> SystemFacts:
    """Parse the output of ``inspect.sh``. Other lines are ignored."""
    values: dict[str, str] = {}
    addresses: list[DeviceAddress] = []
    for line in output.splitlines():
        name, _, value = line.partition("=")
        device, _, address = value.partition(" ")
        if name == "address" and not device.startswith(_LOCAL_DEVICES):
            with suppress(ValueError):
                addresses.append(DeviceAddress(device, IPv4Interface(address)))
        elif name in SystemFacts._fields:
            values[name] = value
    texts = (values.get(name, "") for name in SystemFacts._fields[:-1])
    return SystemFacts._make([*texts, tuple(addresses)])


#: Begins a line of ``packages.sh`` that is a value for the client, and no message for people.
RESULT_MARK: Final = "@swarmlet-result@"


class ScriptResult(NamedTuple):
    """The result of running functions of ``packages.sh``; ``printed`` is their readable output."""

    installed: list[str]
    warnings: list[str]
    error: str
    advice: str
    printed: str
    #: The part of ``printed`` before the error, where a package manager says what went wrong.
    before_error: str


def parse_script_result(output: str) -> ScriptResult:
    values = defaultdict[str, list[str]](list)
    printed = ""
    before_error = ""
    for line in output.splitlines():
        text, mark, result = line.partition(RESULT_MARK)  # a program may not have ended its line
        if text:
            printed += f"{text}\n"
        if mark:
            name, _, value = result.partition("=")
            values[name].append(value)
            if name == "error":
                before_error = printed
    return ScriptResult(
        installed=" ".join(values["installed"]).split(),
        warnings=values["warning"],
        error=" ".join(values["error"]),
        advice=" ".join(values["advice"]),
        printed=printed,
        before_error=before_error,
    )


class Build(NamedTuple):
    """One state of swarmlet's files. What is unknown is empty.

    ``times`` orders the builds of one version: the time of the last commit, then of later edits.
    """

    version: str = ""
    digest: str = ""
    times: tuple[int, ...] = ()


def build_of_folder(name: str) -> Build:
    """Parse the version and the digest of a build from the name of its installed folder."""
    parts = re.fullmatch(r"(.+)-(\w+)-py[\d.]+", name)
    return Build(parts[1], parts[2]) if parts else Build()


class NodeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The state of swarmlet on a machine, and the results of doctor's checks there.

    ``version`` is that of the daemon, "" if none answers. ``build`` is what is installed, and
    ``program`` its command, if that runs. ``is_broken``: a node lacks its daemon, unit or command.
    ``is_current``: the daemon runs the client's own files. ``is_from_setup``: it runs files that
    ``setup`` or ``upgrade`` installed. ``has_state``: the disk has the state of a node.
    ``is_in_swarm``: the engine is in a Docker Swarm. ``managers``: the IDs that the node remembers.
    ``was_damaged``: it is in no cluster since its state was set aside. ``damaged_id`` and
    ``cluster_id`` are then those of that state, if they can be read. ``firewalls`` may refuse
    packets from other nodes.
    """

    socket: str = ""
    pid: int = 0
    program: str = ""
    version: str = ""
    build: Build = Build()
    is_broken: bool = False
    is_current: bool = False
    is_from_setup: bool = False
    has_systemd: bool = True
    has_engine: bool = True
    has_state: bool = False
    is_in_swarm: bool = False
    node_id: str = ""
    was_damaged: bool = False
    damaged_id: str = ""
    cluster_id: str = ""
    managers: list[str] = []
    is_member: bool = False
    is_manager: bool = False
    firewalls: tuple[str, ...] = ()
    checks: tuple[HostCheckResult, ...] = ()

    @property
    def is_locked(self) -> bool:
        return any(problem.check == "autolock" for problem in self.problems)

    @property
    def problems(self) -> list[HostCheckResult]:
        return [c for c in self.checks if c.result == PROBLEM and not self._is_setting(c.check)]

    @property
    def setting_problems(self) -> list[HostCheckResult]:
        return [c for c in self.checks if c.result == PROBLEM and self._is_setting(c.check)]

    def _is_setting(self, check: str) -> bool:
        # An upgrade only reveals that the cluster has an address which a member relies on.
        return check in _SETTING_CHECKS or (check == "addresses" and self.is_member)
