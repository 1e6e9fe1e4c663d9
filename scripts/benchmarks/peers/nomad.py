"""Nomad as a peer: its program, the configuration of its agents, and its API."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from scripts.benchmarks.calls import Calls
from scripts.benchmarks.lab import COMMAND, HOSTS, IMAGE, MANAGERS, say
from scripts.benchmarks.peers.hosts import LABEL, Hosts
from scripts.benchmarks.peers.systems import System
from scripts.benchmarks.peers.table import NOMAD
from swarmlet.errors import FailedPrecondition
from swarmlet.model.json_types import Json
from swarmlet.playground import cgroups, machine

_HTTP_PORT: Final = 4646

#: Fingerprinters that send requests: to the clouds' metadata address, to Consul and to Vault.
_DENIED_FINGERPRINTERS: Final = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"

#: The cgroups that a client creates at the root of a hierarchy: in version 1, and in version 2.
_CGROUPS: Final = ("nomad", "nomad.slice")


def find_program() -> str:
    """Return the path of ``nomad``; install it into the virtual environment if possible."""
    prefix = Path(sys.prefix, "nomad")
    if found := shutil.which("nomad") or shutil.which("nomad", path=prefix / "bin"):
        return found
    if installer := next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None):
        say(f" · installing Nomad from conda-forge into {prefix}")
        channel = ["--override-channels", "-c", "conda-forge"]
        command = [installer, "create", "-qy", "-p", str(prefix), *channel, "nomad"]
        if subprocess.run(command, stdout=sys.stderr, check=False).returncode == 0:
            return str(prefix / "bin/nomad")
    raise FailedPrecondition(
        "Nomad is not installed",
        advice="put nomad on the PATH, or micromamba, which installs it from conda-forge",
    )


def agent_config(host: str, addresses: dict[str, str], data: Path, engine: Path) -> Json:
    """Return the configuration of a host's agent, which contacts only the other hosts."""
    servers = [addresses[manager] for manager in MANAGERS]
    # Without the image, the next container would need a registry.
    docker = {"endpoint": f"unix://{engine}", "gc": {"image": False}}
    return {
        "name": host,
        "data_dir": str(data),
        "bind_addr": addresses[host],
        "disable_update_check": True,
        "consul": {"auto_advertise": False, "server_auto_join": False, "client_auto_join": False},
        "server": {
            "enabled": host in MANAGERS,
            "bootstrap_expect": len(MANAGERS),
            "server_join": {"retry_join": servers, "retry_interval": "1s"},
        },
        "client": {
            "enabled": True,
            "servers": servers,
            "network_interface": "eth0",
            "cpu_total_compute": 4000,  # some virtual machines do not report their frequency
            "options": {"fingerprint.denylist": _DENIED_FINGERPRINTERS},
        },
        "plugin": {"docker": {"config": docker | {"disable_log_collection": True}}},
    }


class Nomad(System):
    """Nomad with its Docker driver. It collects no logs, which would take two processes a task."""

    name = NOMAD
    list_path = "/v1/jobs"

    def __init__(self, hosts: Hosts) -> None:
        super().__init__(hosts)
        self._program = find_program()

    def api(self, host: str) -> Calls:
        return Calls((self.hosts.address(host), _HTTP_PORT))

    @contextmanager
    def cluster(self) -> Iterator[None]:
        playground = self.hosts.playground
        addresses = {host: self.hosts.address(host) for host in HOSTS}
        try:
            for host in HOSTS:
                paths = playground.layout.host(host)
                config = agent_config(
                    host, addresses, paths.data_dir / "nomad", paths.engine_socket
                )
                file = paths.data_dir / "nomad.json"
                file.write_text(json.dumps(config))
                argv, _ = playground.command_on(host, [self._program, "agent", f"-config={file}"])
                environ = {"PATH": os.environ["PATH"], "CHECKPOINT_DISABLE": "1"}
                log = paths.data_dir / "nomad.log"
                machine.launch(argv, log=log, env=environ, cwd=paths.data_dir)
            yield
        finally:
            playground.kill(*HOSTS)
            _remove_cgroups()

    def healthy_leader(self, host: str) -> str | None:
        nodes = self.api(host).get("/v1/nodes")
        ready = [
            node
            for node in nodes
            if node["Status"] == "ready" and node["Drivers"].get("docker", {}).get("Healthy")
        ]
        health = self.api(host).get("/v1/operator/autopilot/health")
        voters = [server for server in health["Servers"] if server["Voter"] and server["Healthy"]]
        if len(ready) < len(HOSTS) or len(voters) < len(MANAGERS):
            return None
        return next((s["Name"].partition(".")[0] for s in voters if s["Leader"]), None)

    def write(self, host: str, name: str) -> None:
        self.api(host).send("PUT", f"/v1/var/{name}", {"Items": {"value": name}})

    def create(self, host: str, name: str, replicas: int) -> None:
        self.api(host).send("POST", "/v1/jobs", _job(name, replicas, 1))

    def update(self, host: str, name: str, replicas: int) -> None:
        self.api(host).send("POST", "/v1/jobs", _job(name, replicas, 2))

    def remove(self, host: str, name: str) -> None:
        self.api(host).send("DELETE", f"/v1/job/{name}?purge=true")

    def list_command(self, host: str) -> list[str]:
        address = f"-address=http://{self.hosts.address(host)}:{_HTTP_PORT}"
        return [self._program, "job", "status", address]

    def version(self) -> str:
        return str(self.api(HOSTS[0]).get("/v1/agent/self")["member"]["Tags"]["build"]).split(":")[
            0
        ]


def _job(name: str, replicas: int, version: int) -> Json:
    """Return Nomad's job for the benchmark's service, with updates that skip min_healthy_time."""
    task = {
        "Name": name,
        "Driver": "docker",
        "Config": {
            "image": IMAGE,
            "command": COMMAND[0],
            "args": COMMAND[1:],
            "labels": [{LABEL: f"{name}-{version}"}],
        },
        "KillSignal": "SIGKILL",
        "LogConfig": {"Disabled": True},
        "Resources": {"CPU": 20, "MemoryMB": 32},
    }
    group = {
        "Name": name,
        "Count": replicas,
        "Tasks": [task],
        "EphemeralDisk": {"SizeMB": 110},
        "Spreads": [{"Attribute": "${node.unique.id}", "Weight": 100}],
        "Update": {"MaxParallel": 1, "MinHealthyTime": 0, "HealthCheck": "task_states"},
    }
    return {"Job": {"ID": name, "Type": "service", "TaskGroups": [group]}}


def _remove_cgroups() -> None:
    """Remove the cgroups that Nomad leaves, unless another Nomad runs on this machine."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has ended, or is a zombie
            if (process / "exe").readlink().name == "nomad":
                return
    for name in _CGROUPS:
        cgroups.remove(name)
