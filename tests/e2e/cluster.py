"""Helpers for end-to-end tests: run commands on a cluster, and wait for conditions.

Nothing here measures time. :func:`eventually` has a deadline only so that a hanging test reports
what it waited for and what it saw.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import pytest
from msgspec.structs import replace
from swarmlet.client.api import Client, DaemonUnreachable
from swarmlet.errors import SwarmletError
from swarmlet.model.basic_labels import DOWN_AFTER, SUSPECT_AFTER
from swarmlet.model.json_types import Json
from swarmlet.playground import cgroups
from swarmlet.playground.playground import Playground

from tests import forking

#: Default timeout in seconds for a condition; generous, because machines may be slow.
PATIENCE: Final = float(os.environ.get("SWARMLET_TEST_PATIENCE", "45"))

#: Timeout in seconds for a command.
LONGEST_COMMAND: Final = 120

#: An image that every host of a playground has.
IMAGE: Final = "busybox:lab"

#: Runs until SIGTERM and then exits at once (a plain shell as process 1 would ignore it).
FOREVER: Final = ("sh", "-c", "trap 'exit 0' TERM; while :; do sleep 1000 & wait $!; done")

#: For tests of placement and pace: a network namespace is half of the cost of a container.
HOST_NETWORK: Final = "--network=host"

#: A health check costs a twentieth of a second of processor time, as long as its task runs.
HEALTH_INTERVAL: Final = "--health-interval=4s"

#: Turns off the longer waits for a node that may only stall: 30 s before its jobs and only tasks
#: are replaced, and 15 s before the only worker of a manager is down.
NO_STALLS: Final = ("update", "--suspect-after=1.7s", "--down-after=3.3s")

#: Exceptions that mean that a polled condition is not true yet.
NOT_YET: Final = (
    SwarmletError,
    AssertionError,
    LookupError,
    ValueError,
    subprocess.CalledProcessError,
)

T = TypeVar("T")
Done = subprocess.CompletedProcess[str]


def eventually(
    claim: Callable[[], T],
    what: str,
    *,
    within: float = PATIENCE,
    seen: Callable[[], object] | None = None,
) -> T:
    """Poll until ``claim`` returns a truthy value, and return it. Common errors are retried."""
    began = time.monotonic()
    trouble = ""
    while True:
        asked_at = time.monotonic()
        try:
            result: T | None = claim()
            trouble = f"it is {result!r}"
        except NOT_YET as exc:
            result = None
            trouble = f"{type(exc).__name__}: {exc}"
        if result:
            return result
        if time.monotonic() > began + within:
            view = seen() if seen is not None else ""
            pytest.fail(f"not within {within:g} s: {what}; {trouble}\n{view}")
        # Poll an expensive or a slow condition less often, to leave the processor to the cluster.
        time.sleep(min(max(0.1, time.monotonic() - asked_at, (asked_at - began) / 4), 0.5))


class Cluster:
    """The cluster of a playground. Commands go to the API socket of the host that is named."""

    def __init__(self, playground: Playground) -> None:
        self.playground = playground

    # -- asking ----------------------------------------------------------------------------------

    def docker(self, host: str, *words: str, check: bool = True, stdin: str | None = None) -> Done:
        """Run the stock client on swarmlet's socket of a host."""
        return _run(["docker", "-H", f"unix://{self._spot(host).socket}", *words], check, stdin)

    def engine(self, host: str, *words: str, check: bool = True) -> Done:
        """Run the stock docker client directly against a host's engine."""
        return _run(["docker", "-H", f"unix://{self._spot(host).engine_socket}", *words], check)

    def swarmlet(
        self, host: str, *words: str, check: bool = True, stdin: str | None = None
    ) -> Done:
        """Run our command line on a host's socket."""
        return swarmlet("-H", f"unix://{self._spot(host).socket}", *words, check=check, stdin=stdin)

    def client(self, host: str, *, timeout: float = 30.0) -> Client:
        """A client of a host's API."""
        return Client(self._spot(host).socket, timeout=timeout)

    def get(self, host: str, path: str, **filters: str) -> Json:
        """GET a list from a host's API, with keyword arguments as Docker filters."""
        query = {"filters": json.dumps({k.replace("_", "-"): [v] for k, v in filters.items()})}
        return self.client(host).get(path, query if filters else None)

    def _spot(self, host: str) -> Any:
        return self.playground.layout.host(host)

    def address(self, host: str) -> str:
        """The address of a host."""
        return next(h.address for h in self.playground.record.hosts if h.name == host)

    @property
    def hosts(self) -> list[str]:
        """Names of all hosts."""
        return [host.name for host in self.playground.record.hosts]

    @property
    def managers(self) -> list[str]:
        """Names of the hosts that began as managers."""
        return [host.name for host in self.playground.record.hosts if host.role == "manager"]

    def processes(self, host: str, *words: str) -> list[int]:
        """Return the pids of a host's own processes whose command line has all the ``words``."""
        pids: list[int] = []
        for pid in sorted(cgroups.list_pids(self._spot(host).processes_cgroup)):
            with suppress(OSError):
                line = Path(f"/proc/{pid}/cmdline").read_bytes().decode().split("\0")
                pids += [pid] if set(words) <= set(line) else []
        return pids

    def log(self, host: str) -> str:
        """Return the log of a host's daemon."""
        return self.playground.host(host).log.read_text()

    # -- nodes -----------------------------------------------------------------------------------

    def nodes(self, host: str = "m1") -> dict[str, Json]:
        """Return the nodes by hostname, or by id while the hostname is unknown.

        A host that left and rejoined has two nodes; the one that is not down is returned.
        """
        nodes = sorted(
            self.client(host).get("/nodes"), key=lambda n: n["Status"]["State"] != "down"
        )
        return {node["Description"].get("Hostname") or node["ID"]: node for node in nodes}

    def states(self, host: str = "m1") -> dict[str, str]:
        """Return each node's state, such as ``ready`` or ``down``, by hostname."""
        return {name: node["Status"]["State"] for name, node in self.nodes(host).items()}

    def wait_state(self, node: str, state: str, *, at: str = "m1") -> None:
        """Wait until the manager ``at`` reports a node in the given state."""
        eventually(
            lambda: self.states(at).get(node) == state,
            f"{node} is {state}, says {at}",
            seen=lambda: self.swarmlet(at, "node", "ls", check=False).stdout,
        )

    def is_located(self, at: str) -> bool:
        """Whether the manager ``at`` has the current address of every host."""
        for host, node in self.nodes(at).items():
            known = {node["Status"]["Addr"], (node.get("ManagerStatus") or {}).get("Addr", "")}
            address = self.address(host)
            assert known <= {address, f"{address}:2377", ""}, f"{at} knows {host} at {known}"
        return True

    def token(self, role: str = "worker", host: str = "m1") -> str:
        """The join token of a role."""
        return str(self.client(host).get("/swarm")["JoinTokens"][role.title()])

    def voters(self, host: str = "m1") -> set[str]:
        """Hostnames of the managers."""
        return {name for name, node in self.nodes(host).items() if node.get("ManagerStatus")}

    def wait_voters(self, *names: str, at: str = "m1") -> None:
        """Wait until the manager ``at`` lists exactly these hosts as managers."""
        eventually(
            lambda: self.voters(at) == set(names), f"{sorted(names)} are the managers, says {at}"
        )

    def leader(self, host: str = "m1") -> str:
        """Hostname of the leader, "" while there is none."""
        for name, node in self.nodes(host).items():
            if (node.get("ManagerStatus") or {}).get("Leader"):
                return name
        return ""

    def wait_leader(self, host: str = "m1", *, other_than: str = "") -> str:
        """Wait until a manager reports a leader that is not ``other_than``; returns its name."""
        return eventually(
            lambda: name if (name := self.leader(host)) != other_than else "",
            f"{host} knows a leader other than {other_than or 'nobody'}",
        )

    def wait_all_ready(self, *hosts: str, at: str = "m1") -> None:
        """Wait until nodes are ready, and managers among them reachable."""
        names = set(hosts or self.hosts)

        def ready() -> bool:
            nodes = self.nodes(at)
            return all(
                nodes[name]["Status"]["State"] == "ready"
                and (nodes[name].get("ManagerStatus") or {}).get("Reachability", "reachable")
                == "reachable"
                for name in names
            )

        eventually(
            ready,
            f"{sorted(names)} are ready",
            seen=lambda: self.swarmlet(at, "node", "ls", check=False).stdout,
        )

    def wait_connected(self, *, at: str = "m1") -> None:
        """Wait until a leader has a session with every host, and all are ready.

        After a restart, stored states say "ready" before there is a leader, or a session.
        """

        def connected() -> bool:
            leader = self.leader(at)
            assert leader, "nobody leads"
            metrics = b"".join(self.client(leader).stream("/swarmlet/metrics")).decode()
            return f"swarmlet_dispatcher_sessions {len(self.hosts)}.0" in metrics

        eventually(connected, "all hosts have a session with the leader")
        self.wait_all_ready(at=at)

    # -- services --------------------------------------------------------------------------------

    def create(
        self, name: str, *words: str, host: str = "m1", command: tuple[str, ...] = FOREVER
    ) -> str:
        """Create a service with the stock client, without waiting; returns its identifier."""
        argv = ["service", "create", "-d", "--quiet", "--no-resolve-image", "--name", name]
        return self.docker(host, *argv, *words, IMAGE, *command).stdout.strip()

    def tasks(self, service: str, host: str = "m1") -> list[Json]:
        """All tasks of a service, ended ones too."""
        return list(self.get(host, "/tasks", service=service))

    def wanted(self, service: str, host: str = "m1") -> list[Json]:
        """Return a service's tasks whose desired state is running or ready."""
        return [t for t in self.tasks(service, host) if t["DesiredState"] in {"running", "ready"}]

    def running(self, service: str, host: str = "m1") -> list[Json]:
        """Return a service's tasks whose desired and actual states are both running."""
        return list(filter(_is_running, self.tasks(service, host)))

    def wait_running(self, service: str, count: int, host: str = "m1") -> list[Json]:
        """Wait until a service has exactly ``count`` desired tasks, and all of them run."""

        def settled() -> list[Json]:
            wanted = self.wanted(service, host)
            return wanted if len(wanted) == count and all(map(_is_running, wanted)) else []

        if count == 0:
            eventually(lambda: not self.wanted(service, host), f"no task of {service} is wanted")
            return []
        return eventually(
            settled,
            f"{count} tasks of {service} run",
            seen=lambda: (
                self.docker(host, "service", "ps", "--no-trunc", service, check=False).stdout
            ),
        )

    def places(self, service: str, host: str = "m1") -> Counter[str]:
        """How many running tasks of a service each host has."""
        names = {node["ID"]: name for name, node in self.nodes(host).items()}
        return Counter(names[task["NodeID"]] for task in self.running(service, host))

    def wait_moved(self, service: str, count: int, gone: str, host: str = "m1") -> None:
        """Wait until ``count`` tasks of a service run, and none of them on the host ``gone``.

        A node is reported as down a moment before its tasks are replaced.
        """
        eventually(
            lambda: self.places(service, host)[gone] == 0, f"no task of {service} is on {gone}"
        )
        self.wait_running(service, count, host)

    def remove(self, *services: str, host: str = "m1") -> None:
        """Remove services, and wait until no container of them is left."""
        self.docker(host, "service", "rm", *services)
        remaining = self.containers(running=False)
        names = {container["Labels"]["com.docker.swarm.service.name"] for container in remaining}
        # Tests of writes leave hundreds of services that never had a container.
        for service in names.intersection(services):
            self.wait_no_containers(service)

    def remove_all(self, host: str = "m1") -> None:
        """Remove every service there is."""
        names = [service["Spec"]["Name"] for service in self.client(host).get("/services")]
        if names:
            self.remove(*names, host=host)

    def reset_nodes(self, host: str = "m1") -> None:
        """Remove all node labels, and make all nodes active."""
        for name, node in self.nodes(host).items():
            if node["Spec"]["Availability"] != "active":
                self.docker(host, "node", "update", "--availability=active", name)
            for label in node["Spec"].get("Labels") or {}:
                self.docker(host, "node", "update", "--label-rm", label, name)

    def remove_networks(self, host: str = "m1") -> None:
        """Remove every overlay network except ingress, once its last tasks have stopped."""

        def removed(name: str) -> bool:
            self.client(host).call("DELETE", f"/networks/{name}")
            return True

        for network in self.client(host).get("/networks"):
            if network["Driver"] == "overlay" and not network["Ingress"]:
                eventually(partial(removed, network["Name"]), f"network {network['Name']} goes")

    # -- containers ------------------------------------------------------------------------------

    def containers(self, service: str = "", *, running: bool = True) -> list[Json]:
        """List service containers directly from the engines of all running hosts."""
        containers = []
        for host in self.hosts:
            containers += self.containers_on(host, service, running=running)
        return containers

    def containers_on(self, host: str, service: str = "", *, running: bool = True) -> list[Json]:
        """Containers of services on one host, with ``Host`` added."""
        label = "com.docker.swarm.service.name"
        filters = {"label": [f"{label}={service}" if service else label]}
        query = {"filters": json.dumps(filters), "all": "0" if running else "1"}
        with suppress(DaemonUnreachable):
            containers = Client(self._spot(host).engine_socket).get("/containers/json", query)
            return [{**container, "Host": host} for container in containers]
        return []

    def started(self, service: str = "", *, running: bool = True) -> dict[str, str]:
        """Return the start time of each container, by container id."""
        return {
            item["Id"]: self.inspect(item["Host"], item["Id"])["State"]["StartedAt"]
            for item in self.containers(service, running=running)
        }

    def inspect(self, host: str, container: str) -> Json:
        """Inspect a container directly at its engine."""
        return Client(self._spot(host).engine_socket).get(f"/containers/{container}/json")

    def wait_containers(self, service: str, count: int) -> list[Json]:
        """Wait until exactly ``count`` containers of a service run across all hosts."""
        return eventually(
            lambda: containers if len(containers := self.containers(service)) == count else [],
            f"{count} containers of {service} run",
            seen=lambda: [(c["Host"], c["Names"], c["State"]) for c in self.containers(service)],
        )

    def wait_serving(self, service: str, *entries: str, port: int = 80) -> None:
        """Wait until all running tasks listen, and the kernels of some hosts balance over them.

        A task is reported as running before either is true.
        """

        def listens(container: Json) -> bool:
            pid = self.inspect(container["Host"], container["Id"])["State"]["Pid"]
            tables = Path(f"/proc/{pid}/net").glob("tcp*")
            return any(re.search(rf":{port:04X} \S+ 0A ", table.read_text()) for table in tables)

        def balances(host: str) -> bool:
            netns = f"--net=/var/run/netns/{self._spot(host).netns}"
            rules = _run(["nsenter", netns, "nft", "list table ip swarmlet"], check=True).stdout
            backends = re.findall(r"[\d.]+", " ".join(re.findall("dnat .*", rules)))
            return all(
                task["NetworksAttachments"][0]["Addresses"][0].partition("/")[0] in backends
                for task in self.running(service)
            )

        eventually(lambda: all(map(listens, self.containers(service))), f"{service} listens")
        for host in entries:
            eventually(partial(balances, host), f"{host} balances over all tasks of {service}")

    def wait_no_containers(self, service: str) -> None:
        """Wait until no container of a service is left, not even a stopped one."""
        eventually(
            lambda: not self.containers(service, running=False),
            f"no container of {service or 'any service'} is left",
            seen=lambda: [
                (c["Host"], c["Names"], c["State"]) for c in self.containers(service, running=False)
            ],
        )

    # -- faults ----------------------------------------------------------------------------------

    def use_patient_timers(self, at: str = "m1") -> None:
        """Keep a busy machine from making a node look lost, which would replace its tasks."""
        self._set_timers(at, {SUSPECT_AFTER.name: "30", DOWN_AFTER.name: "60"})

    def use_default_timers(self, at: str = "m1") -> None:
        """Detect failures as soon as a new cluster does."""
        self._set_timers(at, {})

    def _set_timers(self, at: str, timers: dict[str, str]) -> None:
        def update() -> bool:
            swarm = self.client(at).get("/swarm")
            labels = swarm["Spec"]["Labels"]
            for label in (SUSPECT_AFTER, DOWN_AFTER):
                labels.pop(label.name, None)
            labels.update(timers)
            version = {"version": str(swarm["Version"]["Index"])}
            self.client(at).post("/swarm/update", swarm["Spec"], version)
            return True

        eventually(update, "a leader accepts the failure timers")

    def revive(self) -> None:
        """Connect and start all hosts, and wait until they are ready."""
        self.playground.heal()
        if off := [host.name for host in self.playground.status() if host.state != "running"]:
            self.playground.start(*off)
        self.wait_connected()

    def bounce_daemon(self, host: str, *, kill: bool = False) -> None:
        """Stop a daemon and start it again."""
        self.playground.stop_daemon(host, kill=kill)
        self.playground.start_daemon(host)

    def bounce_engine(self, host: str, program: str = "") -> None:
        """Restart a host's engine gracefully, optionally as another engine ``program``."""
        pid = self.playground.host(host).engine_pid
        assert pid is not None, f"{host} has no engine"
        os.kill(pid, signal.SIGTERM)
        eventually(lambda: self.playground.host(host).engine_pid is None, "the engine ends")
        if program:
            record = self.playground.record
            engines = record.engines | {host: program}
            self.playground.record = replace(record, engines=engines)
        self.playground.start(host)

    def other_managers(self, *hosts: str) -> list[str]:
        """Return the names of all manager hosts except the given ones."""
        return [name for name in self.hosts if name.startswith("m") and name not in hosts]


def holds(place: Path, text: str) -> bool:
    """Whether any file below a directory contains the text."""
    argv = ["grep", "-rqsaF", "-D", "skip", "-e", text, str(place)]
    return subprocess.run(argv, check=False, timeout=60).returncode == 0


def has_on_disk(cluster: Cluster, host: str, text: str) -> bool:
    """Whether any file on a host's disk or in its /run contains the text."""
    spot = cluster.playground.layout.host(host)
    return holds(spot.data_dir, text) or holds(spot.run_dir, text)


@contextmanager
def diagnosed(playground: Playground) -> Iterator[None]:
    """Keep the logs of all hosts when SWARMLET_TEST_LOGS names a folder for them."""
    try:
        yield
    finally:
        folder = os.environ.get("SWARMLET_TEST_LOGS")
        if folder:
            for host in playground.status():
                for path in (host.log, host.engine_log):
                    with suppress(OSError):
                        shutil.copy(
                            path, f"{folder}/{playground.layout.name}-{host.name}-{path.name}"
                        )


def _is_running(task: Json) -> bool:
    return bool(task["DesiredState"] == task["Status"]["State"] == "running")


def swarmlet(*words: str, check: bool = True, stdin: str | None = None, environ=os.environ) -> Done:
    """Run our command line."""
    options = {"stdin": stdin or "", "environ": environ, "timeout": LONGEST_COMMAND}
    return _checked(forking.run("tests.e2e.forked_client", *words, **options), check)


def _run(argv: list[str], check: bool, stdin: str | None = None) -> Done:
    options = {"capture_output": True, "text": True, "timeout": LONGEST_COMMAND}
    return _checked(subprocess.run(argv, check=False, input=stdin or "", **options), check)


def _checked(done: Done, check: bool) -> Done:
    if check and done.returncode != 0:
        status = f"{done.args}: exit status {done.returncode}"
        raise AssertionError(f"{status}\n{done.stdout}{done.stderr}")
    return done
