"""Several hosts on one machine, each with its own network namespace, Docker Engine and swarmletd.

with Playground.up(name="trial", managers=3, workers=2) as playground:
    playground.kill("m1")
    playground.start("m1")
"""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from swarmlet.client.api import Client
from swarmlet.display.amounts import format_count
from swarmlet.errors import AlreadyExists, FailedPrecondition, InvalidInput, NotFound
from swarmlet.playground import (
    api_calls,
    cgroups,
    commands,
    empty_hosts,
    images,
    machine,
    provision,
    state,
    topology,
    wiring,
)
from swarmlet.playground.layout import (
    DEFAULT_NAME,
    HostLayout,
    HostRole,
    PlaygroundLayout,
    PlaygroundRoots,
    check_name,
    choose_subnet,
    empty_host_names,
    gateway,
    host_address,
    host_names,
    replacement_address,
)
from swarmlet.playground.progress import StepReporter
from swarmlet.playground.state import HostRecord, HostStatus, PlaygroundRecord, read_host_status
from swarmlet.runtime import systemd

#: Overrides the data folder in /var/lib, for a larger or faster disk.
DATA_VARIABLE: Final = "SWARMLET_PLAYGROUND_DIR"

#: Seconds for swarmletd to end after SIGTERM: it drains its calls first.
STOP_WITHIN: Final = 30.0

T = TypeVar("T")


class HostIsOff(FailedPrecondition):
    code = "playground-host-off"

    def __init__(self, name: str) -> None:
        super().__init__(
            f"host {name} is off", advice=f"start it: swarmlet playground start {name}"
        )


class PlaygroundOptions(msgspec.Struct, frozen=True):
    #: Form a cluster out of the hosts.
    init: bool = True
    #: The program that is the daemon, None for engines only. Tests put a fake here.
    daemon: tuple[str, ...] | None = provision.DAEMON
    engine: str = "dockerd"
    #: Hosts with another engine: ``{"w1": "/opt/docker-28/dockerd"}``.
    engines: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    engine_args: tuple[str, ...] = ()
    #: Keep the hosts after a failed setup, for debugging.
    retain: bool = False
    #: Groups of hosts that each get a subnet behind the router: ``(("w1", "w2"), ("w3",))``.
    subnets: tuple[tuple[str, ...], ...] = ()
    #: Groups of hosts that each get a subnet behind a router that masquerades them.
    nat: tuple[tuple[str, ...], ...] = ()
    #: Give every link IPv6 addresses too.
    ipv6: bool = False
    #: Make empty hosts a, b, c, ... with systemd and sshd, for ``swarmlet setup``.
    ssh: bool = False


#: The name in version 0.1.0, which passed it as ``wish``.
Wish = PlaygroundOptions


def default_roots(environ: Mapping[str, str] = os.environ) -> PlaygroundRoots:
    """Return the root folders of playgrounds; the environment may override that for data."""
    data = environ.get(DATA_VARIABLE)
    return PlaygroundRoots(data=Path(data).absolute()) if data else PlaygroundRoots()


class Playground:
    """A playground that exists. Make one with :meth:`create` or :meth:`up`, find it with `open`."""

    def __init__(
        self,
        site: PlaygroundLayout,
        record: PlaygroundRecord,
        progress: StepReporter | None = None,
    ) -> None:
        self.layout = site
        self.record = record
        self.progress = progress or StepReporter()

    @classmethod
    def open(
        cls, name: str = DEFAULT_NAME, *, progress: StepReporter | None = None
    ) -> "Playground":
        """Return a playground that was made before; NotFound if there is none."""
        layout = PlaygroundLayout(check_name(name), default_roots())
        record = state.load_record(layout)
        roots = msgspec.structs.replace(layout.roots, data=Path(record.data_root))
        return cls(PlaygroundLayout(layout.name, roots), record, progress)

    @classmethod
    def create(
        cls,
        name: str = DEFAULT_NAME,
        *,
        managers: int = 3,
        workers: int = 2,
        options: PlaygroundOptions | None = None,
        progress: StepReporter | None = None,
    ) -> "Playground":
        """Create a playground and start its hosts. After a failure it is removed again."""
        options = options or PlaygroundOptions()
        machine.check_requirements(empty_hosts.PROGRAMS if options.ssh else ())
        layout = PlaygroundLayout(check_name(name), default_roots())
        hosts = (
            empty_host_names(managers + workers) if options.ssh else host_names(managers, workers)
        )
        if unknown := options.engines.keys() - {host for host, _ in hosts}:
            raise InvalidInput(
                f"--engine-of names {', '.join(sorted(unknown))}, which is not a host",
                advice=f"the hosts are {', '.join(host for host, _ in hosts)}",
            )
        topology.check_groups([host for host, _ in hosts], options.subnets, options.nat)
        nat_managers = [
            h for h, role in hosts if role == "manager" and any(h in g for g in options.nat)
        ]
        if nat_managers and options.init and options.daemon is not None:
            raise InvalidInput(
                f"--nat names the manager {nat_managers[0]}, but other nodes must reach a manager",
                advice="name a worker, or add --no-init",
            )
        record = _reserve(layout, hosts, options)
        playground = cls(layout, record, progress)
        try:
            playground.build(init=options.init)
        except BaseException:
            if not options.retain:
                with playground.progress.step(f"removed playground {name}"):
                    provision.destroy(layout)
            raise
        return playground

    @classmethod
    @contextmanager
    def up(
        cls,
        name: str = DEFAULT_NAME,
        *,
        managers: int = 3,
        workers: int = 2,
        options: PlaygroundOptions | None = None,
        wish: Wish | None = None,
    ) -> Iterator["Playground"]:
        """Make a playground for the length of a ``with`` block."""
        playground = cls.create(name, managers=managers, workers=workers, options=options or wish)
        try:
            yield playground
        finally:
            playground.down()

    def build(self, *, init: bool) -> None:
        """Create and start the playground's hosts; with ``init``, form a cluster of them."""
        names = [host.name for host in self.record.hosts]
        with self.progress.step(
            f"made network {', '.join(self.record.networks)} for {format_count(len(names), 'host')}"
        ):
            self.layout.run_dir.mkdir(parents=True)
            self.layout.resolv_conf.write_text("nameserver 127.0.0.1\n")
            for command in wiring.router_commands(self.layout, self.record):
                machine.run(command)
            for host in self.record.hosts:
                provision.connect_host(self.layout, self.record, host)
        if self.record.ssh:
            empty_hosts.write_client_files(self.layout, self.record)
        started = "empty host" if self.record.ssh else "Docker Engine"
        with self.progress.step(f"started {format_count(len(names), started)}"):
            self._run_on_hosts(names, self._start_engine)
        self._load_busybox(names)
        if self.record.daemon is not None:
            with self.progress.step(f"started {format_count(len(names), 'daemon')}"):
                self._run_on_hosts(names, self._start_daemon)
        if self.record.daemon is not None and init:
            with self.progress.step(f"formed a cluster of {format_count(len(names), 'node')}"):
                behind_nat = [h.name for h in self.record.hosts if not self.record.advertised(h)]
                api_calls.form_cluster(self.layout, self.record.hosts, behind_nat)
        self.record = msgspec.structs.replace(self.record, phase="ready")
        state.save_record(self.layout, self.record)

    def _load_busybox(self, names: Sequence[str]) -> None:
        image = self.layout.run_dir / "busybox.tar"
        if images.build_busybox(image):
            with self.progress.step(f"loaded image {images.TAGS[0]}"):
                self.load_image(image, names)
        else:
            with self.progress.step(f"loaded no image, as there is no static {images.BUSYBOX}"):
                pass

    # -- status ----------------------------------------------------------------------------------

    def status(self) -> list[HostStatus]:
        return [self.host(host.name) for host in self.record.hosts]

    def host(self, name: str) -> HostStatus:
        """Return the current status of a host; NotFound if there is none of that name."""
        record, paths = self._find(name)
        return read_host_status(self.record, record, paths)

    def client(self, host: str) -> Client:
        return Client(self._find(host)[1].socket)

    def _start_engine(self, name: str) -> None:
        host, paths = self._find(name)
        if not self.record.ssh:
            provision.start_engine(self.layout, self.record, paths)
        elif self.host(name).state == "off":
            empty_hosts.boot(self.layout, self.record, host)
        else:
            self._systemctl(name, "start", "docker")

    def _systemctl(self, name: str, *words: str) -> None:
        machine.run(self.command_on(name, ["systemctl", *words])[0])

    def _start_daemon(self, name: str) -> None:
        provision.start_daemon(self.layout, self.record, self._find(name)[0])

    def _find(self, name: str) -> tuple[HostRecord, HostLayout]:
        for host in self.record.hosts:
            if host.name == name:
                return host, self.layout.host(name)
        names = ", ".join(host.name for host in self.record.hosts)
        raise NotFound(
            f"playground {self.layout.name} has no host {name}", advice=f"its hosts are {names}"
        )

    # -- power -----------------------------------------------------------------------------------

    def kill(self, *names: str) -> None:
        """Simulate a simultaneous power cut of hosts: cut their cables, kill their processes."""
        host_paths = [self._find(name)[1] for name in names]
        # Cables first: a host that loses power closes no connection and sends no RST.
        for paths in host_paths:
            machine.run_quietly(["ip", "link", "set", paths.cable, "down"])
        self._run_on_hosts(names, lambda name: cgroups.kill(self.layout.host(name).cgroup))

    def start(self, *names: str) -> None:
        """Boot hosts that are off: a new network stack, then the engine, then the daemon.

        On a host that is on, only the stopped engine or daemon is started.
        """
        for name in names:
            self._refuse_running(name)
        self._run_on_hosts(names, self._start)

    def _refuse_running(self, name: str) -> None:
        if self.host(name).state == "running":
            raise FailedPrecondition(
                f"host {name} is running",
                advice=f"cut its power first: swarmlet playground kill {name}",
            )

    def _start(self, name: str) -> None:
        host, paths = self._find(name)
        running = self.host(name)
        if running.state == "off":
            cgroups.kill(paths.cgroup)  # a shell that `exec` started may be left
            provision.wipe_volatile(paths)
            provision.connect_host(self.layout, self.record, host)
        if running.engine_pid is None:
            self._start_engine(name)
        if running.daemon_pid is None and self.record.daemon is not None:
            self._start_daemon(name)

    def stop_daemon(self, *names: str, kill: bool = False) -> None:
        """Stop only swarmletd on hosts, with SIGTERM or, with ``kill``, SIGKILL."""
        pids = [self._daemon_of(name) for name in names]
        if self.record.ssh and not kill:  # after SIGKILL, systemd starts the daemon again
            self._run_on_hosts(names, lambda name: self._systemctl(name, "stop", "swarmletd"))
            return
        for pid in pids:
            os.kill(pid, signal.SIGKILL if kill else signal.SIGTERM)
        if not self.record.ssh:
            self._run_on_hosts(names, self._wait_for_end)

    def _daemon_of(self, name: str) -> int:
        pid = self.host(name).daemon_pid
        if pid is None:
            raise FailedPrecondition(
                f"no daemon runs on {name}", advice=f"swarmlet playground start-daemon {name}"
            )
        return pid

    def _wait_for_end(self, name: str) -> None:
        if not provision.wait_until(STOP_WITHIN, lambda: self.host(name).daemon_pid is None):
            raise FailedPrecondition(
                f"the daemon of {name} did not end within {STOP_WITHIN:g} s of SIGTERM",
                advice=f"swarmlet playground stop-daemon --kill {name}",
            )

    def start_daemon(self, *names: str) -> None:
        hosts = [self.host(name) for name in names]
        if self.record.ssh:
            self._run_on_hosts(names, lambda name: self._systemctl(name, "start", "swarmletd"))
            return
        if self.record.daemon is None:
            raise FailedPrecondition(
                f"playground {self.layout.name} was made without daemons",
                advice="create another one: swarmlet playground up --name NAME",
            )
        for started in hosts:
            if started.daemon_pid is not None:
                running = f"the daemon of {started.name} already runs (pid {started.daemon_pid})"
                raise FailedPrecondition(running)
            if started.engine_pid is None:
                raise HostIsOff(started.name)
        self._run_on_hosts(names, self._start_daemon)

    def freeze(self, *names: str, seconds: float) -> None:
        """Suspend the processes and network of hosts for a while, as in a VM migration."""
        host_paths = [self._find(name)[1] for name in names]
        for name in names:
            if self.host(name).state == "off":
                raise HostIsOff(name)
        plugged = [name for name in names if self.host(name).cable == "up"]
        try:
            for name in plugged:
                self.cut(name)
            for paths in host_paths:
                cgroups.freeze(paths.cgroup)
            time.sleep(seconds)
        finally:
            for name in plugged:
                if self.host(name).state != "off":  # it may have been killed meanwhile
                    self.heal(name)
            for paths in host_paths:
                cgroups.thaw(paths.cgroup)

    # -- network ---------------------------------------------------------------------------------

    def cut(self, name: str) -> None:
        _, paths = self._find(name)
        machine.run(["ip", "link", "set", paths.cable, "down"])

    def heal(self, name: str | None = None) -> None:
        """Reconnect a host; without a name, reconnect all hosts and end a partition."""
        if name is not None:
            if self.host(name).state == "off":
                raise HostIsOff(name)
            machine.run(["ip", "link", "set", self._find(name)[1].cable, "up"])
            return
        machine.run_quietly(["nft", "delete", "table", "bridge", self.layout.filter_table])
        for host in self.status():
            if host.state != "off" and host.cable == "cut":
                self.heal(host.name)

    def partition(self, *groups: Sequence[str]) -> None:
        """Drop every frame between hosts of different groups, in place of an earlier partition.

        Hosts that no group names are not affected.
        """
        grouped = [host for group in groups for host in group]
        for host in grouped:
            self._find(host)
        if len(groups) < 2 or not all(groups) or len(set(grouped)) != len(grouped):
            raise InvalidInput(
                "a partition needs at least two groups of hosts, and a host can be in only one "
                "group",
                advice="for example: swarmlet playground partition m1,m2 m3,w1,w2",
            )
        script = wiring.partition_script(self.layout, self.record, groups)
        machine.run(["nft", "-f", "-"], stdin=script)

    def renumber(self, name: str, address: str = "") -> str:
        """Give a host a new IP address, by default any free one, and return it.

        A host that is off gets the address at its next boot.
        """
        with machine.locked(self.layout.roots):
            self.record = state.load_record(self.layout)
            host, _ = self._find(name)
            used_addresses = [other.address for other in self.record.hosts]
            used_addresses += self.record.router_addresses
            new_address = replacement_address(
                IPv4Network(self.record.subnet_of(name).network), used_addresses, address
            )
            if self.host(name).state != "off":
                for command in wiring.renumber_commands(
                    self.layout, self.record, name, host.address, new_address
                ):
                    machine.run(command)
            hosts = tuple(
                msgspec.structs.replace(other, address=new_address) if other.name == name else other
                for other in self.record.hosts
            )
            self.record = msgspec.structs.replace(self.record, hosts=hosts)
            state.save_record(self.layout, self.record)
            if self.record.ssh:
                empty_hosts.write_client_config(self.layout, self.record)
        return new_address

    # -- use -------------------------------------------------------------------------------------

    def command_on(self, name: str, command: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """Return the arguments and environment that run a command on a running host."""
        _, paths = self._find(name)
        if self.host(name).state == "off":
            raise HostIsOff(name)
        if self.record.ssh:
            path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
            environ = {"PATH": path, "HOME": "/root", "TERM": os.environ.get("TERM", "dumb")}
            return empty_hosts.enter_command(paths, command), environ
        procs = cgroups.create(paths.processes_cgroup) / "cgroup.procs"
        socket = paths.engine_socket if self.record.daemon is None else paths.socket
        address = f"unix://{socket}"
        environ = {**os.environ, "DOCKER_HOST": address, "SWARMLET_HOST": address}
        # sudo leaves a virtual environment out of the PATH.
        environ["PATH"] = os.pathsep.join([*os.get_exec_path(), str(systemd.program_path().parent)])
        return commands.nsenter_command(self.layout, paths, command, procs=procs), environ

    def ssh_path(self) -> str:
        """Return a PATH whose ``ssh`` logs in to the hosts of a playground with sshd."""
        return os.pathsep.join([str(self.layout.ssh_dir / "bin"), *os.get_exec_path()])

    def run(self, name: str, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command on a host; returns its output."""
        argv, environ = self.command_on(name, command)
        return subprocess.run(argv, env=environ, capture_output=True, text=True, check=check)

    def load_image(
        self, tar: Path, names: Iterable[str] = (), *, tag: str | None = None
    ) -> list[str]:
        """Load an image on hosts (by default all that run); returns the image's names."""
        saved = api_calls.is_saved_image(tar)
        if not saved and not tag:
            raise InvalidInput(
                f"{tar} is a root file system, which needs a name for its image",
                advice="add --tag NAME:TAG",
            )

        def load_on(name: str) -> list[str]:
            engine = self._find(name)[1].engine_socket
            return (
                api_calls.load_archive(engine, tar)
                if saved
                else api_calls.import_root(engine, tar, tag or "")
            )

        hosts = list(names) or [h.name for h in self.status() if h.engine_pid is not None]
        loaded = self._run_on_hosts(hosts, load_on)
        return loaded[0] if loaded else []

    def down(self) -> None:
        """Take the playground down, with all its data."""
        provision.destroy(self.layout)

    def _run_on_hosts(self, names: Sequence[str], action: Callable[[str], T]) -> list[T]:
        """Run an action for several hosts in parallel; raise the first error after all end."""
        with ThreadPoolExecutor(max_workers=len(names) or 1) as pool:
            return list(pool.map(action, names))


def _reserve(
    layout: PlaygroundLayout, hosts: Sequence[tuple[str, HostRole]], options: PlaygroundOptions
) -> PlaygroundRecord:
    """Reserve a playground's name and subnet by creating its state file, then its bridge."""
    with machine.locked(layout.roots):
        if provision.exists(layout):
            raise AlreadyExists(
                f"playground {layout.name} already exists",
                advice=f"remove it (swarmlet playground down --name {layout.name}) "
                "or choose another --name",
            )
        used = machine.networks_in_use()
        network = choose_subnet(used)
        subnets = topology.plan_subnets(network, used, options.subnets, options.nat)
        network_by_host = {
            host: IPv4Network(subnet.network) for subnet in subnets for host in subnet.hosts
        }
        record = PlaygroundRecord(
            name=layout.name,
            network=str(network),
            gateway=str(gateway(network)),
            hosts=tuple(
                HostRecord(host, role, str(host_address(network_by_host.get(host, network), index)))
                for index, (host, role) in enumerate(hosts)
            ),
            data_root=str(layout.roots.data),
            daemon=None if options.ssh else options.daemon,
            engine=options.engine,
            engines=options.engines,
            engine_args=options.engine_args,
            subnets=subnets,
            ipv6=options.ipv6,
            ssh=options.ssh,
        )
        state.save_record(layout, record)
        try:
            for command in wiring.bridge_commands(layout, record):
                machine.run(command)
        except BaseException:
            provision.remove(layout)
            raise
    return record


__all__ = ["HostIsOff", "HostStatus", "Playground", "PlaygroundOptions", "Wish", "default_roots"]
