"""Converts assignments to container-create bodies, and parses inspected containers. Pure."""

import base64
import datetime as dt
import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import msgspec

from swarmlet.engine.core.log_rotation import parse_rotation
from swarmlet.engine.core.networks import Endpoint
from swarmlet.model import generic_resources, host_access
from swarmlet.model.access.viewer_socket import DOCKER_SOCKETS, normalize_path
from swarmlet.model.defaults import HEALTH_PERIOD, HEALTH_RETRIES, stop_grace
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.json_types import JsonObject
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.objects import ContainerStatus
from swarmlet.model.pressure import mounts_data
from swarmlet.model.specs import (
    ContainerSpec,
    Mount,
    PortConfig,
    Privileges,
    ResourceRequirements,
    TaskSpec,
)
from swarmlet.model.volumes.labels import is_local_volume
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime.clock import Instant, Nanos, Seconds

#: Marks the containers of tasks. They also get Docker's swarm labels, for clients, but so do the
#: containers of a real Swarm, which must never be touched. Its value is the ID of the task that
#: created the container; :func:`task_id_in` tells which task has it now.
TASK_LABEL: Final = "swarmlet.task"

#: Marks a plain container with attachments; its value is its identifier in the cluster.
ATTACHED_LABEL: Final = "swarmlet.attached"

#: Marks a one-off. With the value ``OWNS_DATA``, no task may start on the volumes that it writes.
ONE_OFF_LABEL: Final = "swarmlet.one-off"
OWNS_DATA: Final = "owns-data"

_SWARM_PREFIX: Final = "com.docker.swarm."

#: The ID of the service that a task's container belongs to.
SERVICE_LABEL: Final = f"{_SWARM_PREFIX}service.id"
SERVICE_NAME_LABEL: Final = f"{_SWARM_PREFIX}service.name"


_NAMESPACE_MODES: Final = {
    "pid": "PidMode",
    "ipc": "IpcMode",
    "uts": "UTSMode",
    "cgroup": "CgroupnsMode",
}

#: The shell for commands in shell form, unless the image sets another.
_SHELL: Final = ("/bin/sh", "-c")

#: The API versions from which an engine mounts a subpath, and creates a bind mount's source.
HAS_SUBPATH: Final = (1, 45)
CREATES_BIND_SOURCE: Final = (1, 42)

#: The OOM score of a task without data. The kernel kills the largest process, which would be a
#: database's even if a neighbour had taken all memory with many small ones.
_KILLED_BEFORE_DATA: Final = 500

#: Docker refuses a smaller reservation of memory.
_LEAST_RESERVATION: Final = 6 << 20


def stop_seconds(spec: TaskSpec) -> Seconds:
    return Seconds(stop_grace(spec.container) / 1e9)


# --- create -------------------------------------------------------------------------------------


def create_body(
    task: Assignment,
    endpoints: Sequence[Endpoint] = (),
    files: Sequence[tuple[str, str]] = (),
    *,
    api: str = "",
) -> JsonObject:
    """Body of ``POST /containers/create`` for a task; its name is ``task.name``.

    Zero values are left out, so that the defaults of the image and the engine apply. Only the first
    network is included: engines before API 1.44 accept just one. ``files`` are read-only bind
    mounts, as host path and container path. ``api`` is this daemon's socket, which replaces a mount
    of Docker's: programs like Traefik and Portainer's agent need the Swarm API.
    """
    spec = task.spec.container
    body: JsonObject = {
        "Image": spec.image,
        "Labels": container_labels(task),
        "Hostname": spec.hostname,
        "Env": [*spec.env, *generic_resources.resource_env(task.generic_resources)],
        "WorkingDir": spec.dir,
        "User": spec.user,
        "Tty": spec.tty,
        "OpenStdin": spec.open_stdin,
        "StopSignal": spec.stop_signal,
        "StopTimeout": math.ceil(stop_seconds(task.spec)),
        "HostConfig": _host_config(task, spec, files, api),
    }
    if spec.command:  # Docker's rule: the command replaces the entry point, and drops its Cmd
        body |= {"Entrypoint": list(spec.command), "Cmd": list(spec.args)}
    elif spec.args:
        body["Cmd"] = list(spec.args)
    if spec.healthcheck is not None:
        body["Healthcheck"] = msgspec.to_builtins(spec.healthcheck)
    exposed = [_port_key(port) for port in _host_ports(task.ports)]
    if task.serving and task.serving.exposes:
        exposed += (f"{port}/tcp" for port in task.serving.declared)
    body["ExposedPorts"] = {key: {} for key in exposed}
    if endpoints:
        first = endpoints[0]
        # The node's resolver listens at the gateway's address, and forwards names outside the
        # cluster to the task's own servers.
        body["HostConfig"] |= {"NetworkMode": first.network, "Dns": [first.gateway]}
        if (dns := spec.dns_config) and any(o.startswith("ndots:") for o in dns.options):
            # With this option an engine forwards no name without a dot, so add search domains.
            domains = (endpoint.name for endpoint in endpoints)
            body["HostConfig"]["DnsSearch"] = [*dict.fromkeys((*domains, *dns.search))]
        endpoint = {"IPAMConfig": {"IPv4Address": first.address}}
        body["NetworkingConfig"] = {"EndpointsConfig": {first.network: endpoint}}
    return _present(body)


def spare_image_data(body: JsonObject, spec: TaskSpec, declared: frozenset[str]) -> None:
    """Take our OOM score out of a create body if the image declares a ``VOLUME`` for its data."""
    if declared - {mount.target for mount in spec.container.mounts}:
        body["HostConfig"].pop("OomScoreAdj", None)


def is_killed_first(spec: TaskSpec) -> bool:
    """Whether a task gets the OOM score of those without data, as far as its spec tells."""
    return not spec.container.oom_score_adj and not mounts_data(spec)


def in_namespace_of(body: JsonObject, container_id: str) -> JsonObject:
    """A create body for the network namespace of another container.

    Engines refuse the settings that such a container shares with the other one.
    """
    shared = {"Hostname", "ExposedPorts", "NetworkingConfig", "PortBindings", "ExtraHosts"}
    shared |= {"Dns", "DnsSearch", "DnsOptions"}
    config = {key: value for key, value in body["HostConfig"].items() if key not in shared}
    own = {key: value for key, value in body.items() if key not in shared}
    return own | {"HostConfig": config | {"NetworkMode": f"container:{container_id}"}}


def networks_of(details: JsonObject) -> set[str]:
    """The IDs of the engine's networks that an inspected container is connected to."""
    endpoints = (details.get("NetworkSettings") or {}).get("Networks") or {}
    return {str(endpoint.get("NetworkID") or "") for endpoint in endpoints.values()}


def outdated_networks(details: JsonObject, endpoints: Sequence[Endpoint]) -> list[str]:
    """The networks in which a stopped container does not have the address of its task, by name."""
    wanted = {(endpoint.network, endpoint.address) for endpoint in endpoints}
    outdated = []
    for name, endpoint in ((details.get("NetworkSettings") or {}).get("Networks") or {}).items():
        address = (endpoint.get("IPAMConfig") or {}).get("IPv4Address")
        if (endpoint.get("NetworkID"), address) not in wanted:
            outdated.append(name)
    return outdated


def container_labels(task: Assignment) -> dict[str, str]:
    """A container's labels: the user's, overridden by those that identify its task."""
    return {
        **task.spec.container.labels,
        f"{_SWARM_PREFIX}task": "",
        f"{_SWARM_PREFIX}task.id": task.task_id,
        f"{_SWARM_PREFIX}task.name": task.name,
        f"{_SWARM_PREFIX}node.id": task.node_id,
        SERVICE_LABEL: task.service_id,
        SERVICE_NAME_LABEL: task.service_name,
        TASK_LABEL: task.task_id,
    }


def _host_config(
    task: Assignment, spec: ContainerSpec, files: Sequence[tuple[str, str]], api: str
) -> JsonObject:
    limits = task.spec.limits
    access = host_access.parse_host_access(spec.labels)
    dns = spec.dns_config
    config: JsonObject = {
        "RestartPolicy": {"Name": "no"},  # a task that ended stays ended: managers decide
        "NanoCpus": limits.nano_cpus,
        "Memory": limits.memory_bytes,
        "MemoryReservation": _memory_reservation(task.spec),
        "PidsLimit": limits.pids,
        "GroupAdd": list(spec.groups),
        "Mounts": [
            *(_mount(mount, api) for mount in spec.mounts if mount.type != "tmpfs"),
            *(
                {"Type": "bind", "Source": source, "Target": target, "ReadOnly": True}
                for source, target in files
            ),
        ],
        "Tmpfs": {m.target: _tmpfs_options(m) for m in spec.mounts if m.type == "tmpfs"},
        "ReadonlyRootfs": spec.read_only,
        "Init": spec.init,
        "Sysctls": dict(spec.sysctls),
        "CapAdd": list(spec.capability_add),
        "CapDrop": list(spec.capability_drop),
        "Ulimits": [{"Name": u.name, "Soft": u.soft, "Hard": u.hard} for u in spec.ulimits],
        "OomScoreAdj": _KILLED_BEFORE_DATA if is_killed_first(task.spec) else spec.oom_score_adj,
        "ExtraHosts": _extra_hosts(spec.hosts),
        "SecurityOpt": [*_security(spec.privileges), *access.security],
        "Privileged": access.privileged,
        "Devices": [
            {
                "PathOnHost": d.source,
                "PathInContainer": d.target,
                "CgroupPermissions": d.permissions,
            }
            for d in access.devices
        ],
        "DeviceRequests": [{"Count": access.gpus, "Capabilities": [["gpu"]]}]
        if access.gpus
        else [],
        "ShmSize": access.shm_size,
        "Isolation": spec.isolation,
        "Runtime": spec.runtime,
    }
    config |= {_NAMESPACE_MODES[namespace]: "host" for namespace in access.namespaces}
    if (mode := _network_mode(task.spec)) is not None:
        config["NetworkMode"] = mode
    if dns is not None:
        config |= {
            "Dns": list(dns.nameservers),
            "DnsSearch": list(dns.search),
            "DnsOptions": list(dns.options),
        }
    if (log := task.spec.log_driver) is not None:
        config["LogConfig"] = {"Type": log.name, "Config": dict(log.options)}
    if ports := _host_ports(task.ports):
        config["PortBindings"] = _bindings(ports)
    present = {
        key: value
        for key, value in config.items()
        if value not in (0, "", None, [], {}) or (value is False and key == "Init")
    }
    return present | _swap(task.spec.resources)


def _memory_reservation(spec: TaskSpec) -> int:
    """The memory that the kernel takes from a task last. Engines refuse more than its limit."""
    reserved = spec.reservations.memory_bytes
    if spec.limits.memory_bytes:
        reserved = min(reserved, spec.limits.memory_bytes)
    return reserved if reserved >= _LEAST_RESERVATION else 0


def _swap(resources: ResourceRequirements | None) -> JsonObject:
    """The swap settings of a container. Its ``MemorySwap`` is the service's memory plus swap."""
    if resources is None:
        return {}
    swap, memory = resources.swap_bytes, resources.limits.memory_bytes if resources.limits else 0
    swappiness = resources.memory_swappiness
    return {
        **(
            {}
            if swap is None or not memory
            else {"MemorySwap": swap if swap < 0 else memory + swap}
        ),
        **({} if swappiness is None or swappiness < 0 else {"MemorySwappiness": swappiness}),
    }


def _network_mode(spec: TaskSpec) -> str | None:
    """The predefined engine network that a task uses as its ``NetworkMode``, if any."""
    modes = [n.target for n in spec.networks if n.target in NODE_LOCAL]
    return modes[0] if modes else None


def _present(body: JsonObject) -> JsonObject:
    """Drop the zero values from a request body, except for ``Cmd`` and ``StopTimeout``.

    An empty Cmd overrides the image's arguments, and a timeout of 0 is valid.
    """
    keep_if_empty = ("Cmd", "StopTimeout")
    return {k: v for k, v in body.items() if v not in (0, "", None, [], {}) or k in keep_if_empty}


def too_new(task: Assignment, api: tuple[int, int]) -> str:
    """Why a task's mounts need a newer engine than one with this API version, or "".

    An old engine would ignore the option, and expose the whole volume or leave it writable. The
    node itself mounts the subpath of a local volume.
    """
    for mount in task.spec.container.mounts:
        volume, bind = mount.volume_options, mount.bind_options
        if reason := mount_too_new(
            api,
            subpath=volume is not None and bool(volume.subpath) and not is_local_volume(mount),
            read_only=bind is not None and bind.read_only_force_recursive,
        ):
            return reason
    return ""


def mount_too_new(api: tuple[int, int], *, subpath: bool, read_only: bool) -> str:
    """Why an engine is too old for a volume subpath or a recursively read-only mount, or ""."""
    if subpath and api < HAS_SUBPATH:
        return "volume-subpath needs Docker Engine 26.0 or newer"
    if read_only and api < (1, 44):
        return "bind-recursive=readonly needs Docker Engine 25.0 or newer"
    return ""


def _mount(mount: Mount, api: str) -> JsonObject:
    """A mount has the same fields in a container as in a service."""
    if api and mount.type == "bind" and normalize_path(mount.source) in DOCKER_SOCKETS:
        mount = msgspec.structs.replace(mount, source=api)
    # 0.1.0 stored tmpfs options on mounts of other types, where the engine refuses them.
    body: JsonObject = msgspec.to_builtins(msgspec.structs.replace(mount, tmpfs_options=None))
    return body


def _tmpfs_options(mount: Mount) -> str:
    """The mount(8) options of a tmpfs mount, for ``HostConfig.Tmpfs``.

    ``Mounts`` of API 1.41 cannot express options beyond size and mode.
    """
    options = mount.tmpfs_options
    flags = ["ro"] if mount.read_only else []
    if options is not None:
        flags += [f"size={options.size_bytes}"] if options.size_bytes else []
        flags += [f"mode={options.mode:o}"] if options.mode else []
        flags += ["=".join(option) for option in options.options]
    return ",".join(flags)


def _extra_hosts(lines: tuple[str, ...]) -> list[str]:
    """Convert a service's hosts(5) lines, ``IP name [alias...]``, to a container's ``name:IP``.

    ``name:IP`` is what some clients send to services too; it passes as it is.
    """
    hosts = []
    for line in lines:
        address, *names = line.split()
        hosts += [f"{name}:{address}" for name in names] or [address]
    return hosts


def _security(privileges: Privileges | None) -> list[str]:
    if privileges is None:
        return []
    options = ["no-new-privileges:true"] if privileges.no_new_privileges else []
    if (seccomp := privileges.seccomp) is not None:
        if seccomp.mode == "unconfined":
            options.append("seccomp=unconfined")
        elif seccomp.mode == "custom":
            profile = base64.b64decode(seccomp.profile).decode()
            options.append(f"seccomp={profile}")
    if privileges.app_armor is not None and privileges.app_armor.mode == "disabled":
        options.append("apparmor=unconfined")
    if (selinux := privileges.selinux_context) is not None:
        options += ["label=disable"] if selinux.disable else []
        parts = ("user", "role", "type", "level")
        options += [f"label={p}:{v}" for p in parts if (v := getattr(selinux, p))]
    return options


def _host_ports(ports: tuple[PortConfig, ...]) -> list[PortConfig]:
    return [port for port in ports if port.publish_mode == "host" and port.target_port]


def _port_key(port: PortConfig) -> str:
    return f"{port.target_port}/{port.protocol or 'tcp'}"


def _bindings(ports: list[PortConfig]) -> dict[str, list[JsonObject]]:
    """The engine's ``PortBindings`` for host-mode ports. Port 0 lets the engine choose."""
    bound: dict[str, list[JsonObject]] = {}
    for port in ports:
        host = str(port.published_port) if port.published_port else ""
        bound.setdefault(_port_key(port), []).append({"HostPort": host})
    return bound


# --- inspect ------------------------------------------------------------------------------------


#: Between two checks in the start period, for engines from 25.0 on (moby, daemon/health.go).
_START_INTERVAL: Final = Nanos(5_000_000_000)


class HealthCheck(msgspec.Struct, frozen=True, kw_only=True):
    """A container's health check, with the engine's defaults filled in."""

    command: tuple[str, ...]
    interval: Nanos
    timeout: Nanos
    retries: int
    start_period: Nanos
    start_interval: Nanos = _START_INTERVAL

    @property
    def timeout_message(self) -> str:
        """The output that Docker records for a check that timed out."""
        return f"Health check exceeded timeout ({self.timeout / 1e9:g}s)"


#: The exit code of a check that timed out or could not start.
NO_EXIT: Final = -1


class HealthCheckResult(msgspec.Struct, frozen=True, kw_only=True):
    exit_code: int
    output: str
    started_at: Instant
    ended_at: Instant

    @property
    def passed(self) -> bool:
        return self.exit_code == 0


class Container(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a task's container at its last inspection.

    ``health`` is "" without a health check, else starting, healthy or unhealthy; only unhealthy
    remains after the exit. ``checked_at`` is the start of the last check, 0 before the first.
    ``finished_at`` is 0 if it never ended. ``error`` is why it could not be started.
    """

    id: str
    task_id: str
    #: The task that created it, which is another one if it was taken over.
    first_task: str = ""
    state: str
    pid: int = 0
    exit_code: int = 0
    oom_killed: bool = False
    error: str = ""
    health: str = ""
    check: HealthCheck | None = None
    checked_at: Instant = Instant(0)
    #: The latest check of its present or last process.
    last_check: HealthCheckResult | None = None
    #: Start and end of the latest checks that failed in a row. Engines keep five.
    failed_checks: tuple[tuple[Instant, Instant], ...] = ()
    #: How many checks have failed in a row, apart from those in the start period.
    failing_streak: int = 0
    started_at: Instant = Instant(0)
    finished_at: Instant = Instant(0)
    memory_limit: int = 0
    #: The file of its log, if the engine names one, and the bytes that it may reach; 0 for any.
    log_path: str = ""
    log_limit: int = 0
    #: The names of the volumes that it mounts.
    volumes: frozenset[str] = frozenset()
    #: The paths of its mounts, with those that its image declares.
    mount_paths: frozenset[str] = frozenset()
    #: Its entry point and command, and its variable ``PGDATA``. Each may come from its image.
    argv: tuple[str, ...] = ()
    pgdata: str = ""
    #: The engine has listed its mounts, with those of its image, and none is an anonymous volume.
    no_anonymous_volumes: bool = False
    #: Its exposed TCP ports, and whether the host's kernel lists its sockets, and no others.
    exposed: frozenset[int] = frozenset()
    shows_ports: bool = False
    #: An address at which its host reaches it, if it has one.
    address: str = ""
    #: The ID of the container whose network namespace it shares, or "".
    joined_container: str = ""

    @property
    def running(self) -> bool:
        return self.state in ("running", "paused", "restarting")

    @property
    def created(self) -> bool:
        """Whether the container was never started, or failed to start."""
        return self.state == "created"

    @property
    def status(self) -> ContainerStatus:
        """The container's status as it is reported to managers."""
        # A container that failed to start stays "created", with a shell's exit code.
        open_end = self.running or (self.created and not self.exit_code)
        return ContainerStatus(
            container_id=self.id,
            pid=self.pid,
            exit_code=None if open_end else self.exit_code,
            oom_killed=self.oom_killed,
        )


#: Runtimes whose containers use the host's kernel. gVisor and Kata have their own network stacks.
_PLAIN_RUNTIME: Final = re.compile(r"\b(runc|crun|youki|nvidia|oci)\b")


def parse_container(details: JsonObject) -> Container:
    state = details.get("State") or {}
    config = details.get("Config") or {}
    health, check = state.get("Health") or {}, _check(config)
    checks = [_check_result(entry, check) for entry in health.get("Log") or ()]
    started_at = parse_instant(state.get("StartedAt", ""))
    host = details.get("HostConfig") or {}
    is_on_host = host.get("NetworkMode") == "host"
    ports = (key.partition("/") for key in config.get("ExposedPorts") or ())
    endpoints = ((details.get("NetworkSettings") or {}).get("Networks") or {}).values()
    addresses = filter(None, (endpoint.get("IPAddress") for endpoint in endpoints))
    mounts = details.get("Mounts")
    volumes = frozenset(filter(None, (mount.get("Name") for mount in mounts or ())))
    variables = dict(entry.partition("=")[::2] for entry in config.get("Env") or ())
    return Container(
        id=details["Id"],
        task_id=task_id_in(config.get("Labels") or {}, details.get("Name") or ""),
        first_task=(config.get("Labels") or {}).get(TASK_LABEL, ""),
        state=state.get("Status", ""),
        pid=state.get("Pid", 0),
        exit_code=state.get("ExitCode", 0),
        oom_killed=state.get("OOMKilled", False),
        error=state.get("Error", ""),
        health=_health_of(state, check),
        check=check,
        checked_at=checks[-1].started_at if checks else Instant(0),
        last_check=checks[-1] if checks and checks[-1].ended_at >= started_at else None,
        failed_checks=tuple(
            (result.started_at, result.ended_at)
            for result in checks[::-1][: health.get("FailingStreak", 0)]
        ),
        failing_streak=health.get("FailingStreak", 0),
        started_at=started_at,
        finished_at=parse_instant(state.get("FinishedAt", "")),
        memory_limit=host.get("Memory", 0),
        log_path=details.get("LogPath") or "",
        log_limit=rotation.size * rotation.files if (rotation := parse_rotation(details)) else 0,
        exposed=frozenset(int(n) for n, _, kind in ports if n.isdecimal() and kind in {"", "tcp"}),
        shows_ports=not is_on_host and bool(_PLAIN_RUNTIME.search(host.get("Runtime") or "runc")),
        address="127.0.0.1" if is_on_host else next(addresses, ""),
        joined_container=(host.get("NetworkMode") or "").partition("container:")[2],
        volumes=volumes,
        mount_paths=frozenset(filter(None, (mount.get("Destination") for mount in mounts or ()))),
        argv=(*(config.get("Entrypoint") or ()), *(config.get("Cmd") or ())),
        pgdata=variables.get("PGDATA", ""),
        no_anonymous_volumes=mounts is not None and not any(map(ENGINE_ID.fullmatch, volumes)),
    )


def _check_result(entry: JsonObject, check: HealthCheck | None) -> HealthCheckResult:
    code, output = entry.get("ExitCode", 0), entry.get("Output", "")
    started_at, ended_at = (parse_instant(entry.get(key, "")) for key in ("Start", "End"))
    if code and not output and check and ended_at - started_at >= check.timeout:
        code, output = NO_EXIT, check.timeout_message  # Podman records no message
    return HealthCheckResult(
        exit_code=code, output=output, started_at=started_at, ended_at=ended_at
    )


def _health_of(state: JsonObject, check: HealthCheck | None) -> str:
    """A container's health status, corrected for the engine's false "unhealthy".

    Engines report every container with a check as unhealthy once it has ended, and from a pause
    until its next check (moby, container/health.go). A really unhealthy one has failed all retries.
    """
    health = state.get("Health") or {}
    status = str(health.get("Status", ""))
    allowed = check.retries if check else 1
    if status == "unhealthy" and health.get("FailingStreak", 0) < allowed:
        return "starting" if state.get("Running") else ""
    return "" if status == "none" else status


def _check(config: JsonObject) -> HealthCheck | None:
    """The health check of a container, out of its ``Config`` (moby, daemon/health.go)."""
    healthcheck = config.get("Healthcheck") or {}
    match healthcheck.get("Test") or []:
        case ["CMD", *argv]:
            command = argv
        case ["CMD-SHELL", line]:
            command = [*(config.get("Shell") or _SHELL), line]
        case _:
            return None
    return HealthCheck(
        command=tuple(command),
        interval=Nanos(healthcheck.get("Interval") or HEALTH_PERIOD),
        timeout=Nanos(healthcheck.get("Timeout") or HEALTH_PERIOD),
        retries=healthcheck.get("Retries") or HEALTH_RETRIES,
        start_period=Nanos(healthcheck.get("StartPeriod") or 0),
        start_interval=Nanos(healthcheck.get("StartInterval") or _START_INTERVAL),
    )


_TIME: Final = re.compile(r"(?P<seconds>.{19})(?:\.(?P<decimals>\d+))?(?P<zone>Z|[+-]\d\d:\d\d)")


def parse_instant(text: str) -> Instant:
    """Read the engine's RFC 3339 time with up to nine decimals; its year 1 means never."""
    if not text or text.startswith("0001-"):
        return Instant(0)
    if (match := _TIME.fullmatch(text)) is None:
        raise ValueError(f"{text!r} is no time of RFC 3339")
    moment = dt.datetime.fromisoformat(match["seconds"] + match["zone"])
    nanos = int((match["decimals"] or "")[:9].ljust(9, "0"))
    return Instant(int(moment.timestamp()) * 1_000_000_000 + nanos)


def task_id_of(summary: Mapping[str, Any]) -> str:
    """The task ID of an entry of ``GET /containers/json``; "" if the container is not a task."""
    return task_id_in(summary.get("Labels") or {}, next(iter(summary.get("Names") or ()), ""))


def task_id_in(labels: Mapping[str, str], name: str) -> str:
    """The ID of the task that has a container with these labels and this name, or "".

    Labels cannot be changed. So a task that takes a container over puts its own ID into the name.
    """
    first_task = labels.get(TASK_LABEL, "")
    slot = labels.get(f"{_SWARM_PREFIX}task.name", "").rpartition(".")[0]
    named_slot, _, named_task = name.lstrip("/").rpartition(".")
    is_task_name = bool(slot) and named_slot == slot and len(named_task) == len(first_task)
    return named_task if is_task_name else first_task


def is_one_off(summary: Mapping[str, Any]) -> bool:
    """Whether an entry of ``GET /containers/json`` is a one-off.

    The label alone is no proof: an image that is committed from a container inherits its labels.
    """
    labels = summary.get("Labels") or {}
    suffix = f".{labels.get(ATTACHED_LABEL)}"
    return ONE_OFF_LABEL in labels and any(n.endswith(suffix) for n in summary.get("Names") or ())


def can_write(summary: Mapping[str, Any], volumes: Collection[str]) -> bool:
    """Whether an entry of ``GET /containers/json`` mounts one of these volumes read-write."""
    return any(m.get("Name") in volumes and m.get("RW") for m in summary.get("Mounts") or ())


def orphan_slot(summary: Mapping[str, Any]) -> tuple[str, str, str]:
    """``(service id, service name, slot or node)`` of a listed container, from its labels."""
    labels = summary.get("Labels") or {}
    service = labels.get(f"{_SWARM_PREFIX}service.name", "")
    rest = labels.get(f"{_SWARM_PREFIX}task.name", "").removeprefix(f"{service}.")
    return labels.get(f"{_SWARM_PREFIX}service.id", ""), service, rest.partition(".")[0]
