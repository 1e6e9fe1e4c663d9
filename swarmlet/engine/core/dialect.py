"""A request to an engine, and the one place that knows how engines differ.

Every engine implements the Docker Engine API. :class:`EngineDialect` describes Docker's behaviour,
and a subclass overrides what another engine does differently. Callers test a property, never the
engine's name.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar, Final, NamedTuple

from swarmlet.engine.core.convert import parse_instant
from swarmlet.engine.core.versions import NEWEST_API, ApiVersion
from swarmlet.model.json_types import Json
from swarmlet.model.networks import MTU
from swarmlet.runtime.clock import SECOND, Seconds

# --- requests -----------------------------------------------------------------------------------

#: The default timeout. A read waits for the engine's locks of at most one container.
READ_TIMEOUT: Final = Seconds(30.0)


class EngineRequest(NamedTuple):
    """One HTTP request to an engine. ``read_timeout`` is the longest wait for more data.

    It uses API ``version`` or the nearest that the engine supports; None sends no version.
    """

    method: str
    path: str
    query: Mapping[str, str] | None = None
    body: Json = None
    headers: Mapping[str, str] | None = None
    read_timeout: Seconds = READ_TIMEOUT
    version: ApiVersion | None = NEWEST_API


# --- dialect ------------------------------------------------------------------------------------

_BRIDGE_NAME: Final = "com.docker.network.bridge.name"

#: Podman's unit, and where it listens.
PODMAN_UNIT: Final = "podman.socket"
PODMAN_SOCKET: Final = "/run/podman/podman.sock"

#: Podman records a container's start time late, possibly after the end of a short run. No host
#: reboots within this time.
_LATE_START: Final = 2 * SECOND


class EngineDialect:
    """The behaviour of the Docker Engine; subclasses override it for other engines."""

    name: ClassVar[str] = "Docker Engine"

    #: The oldest supported version of the engine; "" if the API version decides.
    oldest: ClassVar[str] = ""

    #: The oldest API version that all its versions support; None if ``GET /version`` is needed.
    oldest_api: ClassVar[ApiVersion | None] = None

    #: Whether it makes the bridge of a network, at each of its starts too, and removes it.
    makes_bridges: ClassVar[bool] = True

    #: Whether it forwards ports of the host to containers in the cluster's networks.
    forwards_ports: ClassVar[bool] = True

    #: Whether it lists the address of a container that does not run.
    lists_idle_addresses: ClassVar[bool] = True

    #: Whether its containers end with its own process (unless live-restore is on).
    holds_containers: ClassVar[bool] = True

    #: Whether log lines begin with their details when a request asks for them.
    details_logs: ClassVar[bool] = True
    #: Whether a log that is rotated keeps its earlier files.
    keeps_log_files: ClassVar[bool] = True

    #: Its own names of container events, by Docker's names.
    events: ClassVar[Mapping[str, str]] = {}

    #: The states of containers that do not run, as its filters know them.
    stopped_states: ClassVar[tuple[str, ...]] = ("created", "exited", "dead")

    #: Whether it can filter events by the name of a label, without a value.
    filters_label_names: ClassVar[bool] = True

    #: Whether it schedules health checks itself. Otherwise it relies on systemd timers.
    times_checks: ClassVar[bool] = True

    #: Whether it gives each container a high limit of open files, as far as it can grant one.
    limits_open_files: ClassVar[bool] = False

    #: Whether its settings can name a cgroup for all containers.
    has_parent_setting: ClassVar[bool] = True

    def supports_systemd(self, info: Json) -> bool:
        """Whether the engine can use systemd timers, judging by its ``GET /info``."""
        return False

    def check_health(self, container: str) -> EngineRequest:
        raise NotImplementedError

    def inspect_logging(self, container: str) -> EngineRequest:
        """The request that inspects a container with the driver and options of its log."""
        return EngineRequest("GET", f"/containers/{container}/json")

    def logging_info(self) -> EngineRequest:
        """The request for the information that :meth:`default_log_driver` reads."""
        return EngineRequest("GET", "/info")

    def default_log_driver(self, info: Json) -> str:
        return str(info.get("LoggingDriver", ""))

    def normalize_info(self, info: Json) -> Json:
        return info

    def normalize_container(self, details: Json) -> Json:
        return details

    def pull_from_loopback(self, image: str, request: EngineRequest) -> EngineRequest:
        """The request to pull from a registry without TLS; ``request`` is the one for Docker."""
        return request

    def list_networks(self, label: str) -> EngineRequest:
        return EngineRequest("GET", "/networks", query=_label_filter(label))

    def create_network(self, body: Json) -> EngineRequest:
        """The request that creates a bridge network, from a body in Docker's form."""
        return EngineRequest("POST", "/networks/create", body=body)

    def normalize_network(self, details: Json) -> Json:
        return details


class PodmanDialect(EngineDialect):
    """The behaviour of Podman. Uses its libpod API where the Docker API is not enough."""

    name = "Podman"
    oldest = "5.4"  # the first that leaves a bridge alone (mode "unmanaged")
    #: ``GET /version`` starts programs, which may take seconds.
    oldest_api: ClassVar[ApiVersion | None] = (1, 24)
    makes_bridges = False
    forwards_ports = False  # it only reserves them: an unmanaged bridge gets no firewall rules
    lists_idle_addresses = False
    holds_containers = False
    times_checks = False
    limits_open_files = True
    has_parent_setting = False
    details_logs = False
    keeps_log_files = False
    stopped_states: ClassVar[tuple[str, ...]] = ("created", "exited")
    filters_label_names = False  # 5.4 takes a name alone for a label with an empty value
    events: ClassVar[Mapping[str, str]] = {"destroy": "remove"}

    def supports_systemd(self, info: Json) -> bool:
        """Whether Podman was built with systemd, which shows in its journald log driver."""
        return "journald" in ((info.get("Plugins") or {}).get("Log") or ())

    def check_health(self, container: str) -> EngineRequest:
        return _libpod_request("GET", f"/containers/{container}/healthcheck")

    def inspect_logging(self, container: str) -> EngineRequest:
        """The libpod request; the Docker API shows json-file without options for any container."""
        return _libpod_request("GET", f"/containers/{container}/json")

    def logging_info(self) -> EngineRequest:
        """The libpod request; the Docker API leaves the driver out."""
        return _libpod_request("GET", "/info")

    def default_log_driver(self, info: Json) -> str:
        return str((info.get("host") or {}).get("logDriver", ""))

    def normalize_info(self, info: Json) -> Json:
        """Add the log driver json-file, which Podman accepts for k8s-file but does not list.

        Leave out its runtimes: it ignores the one that a request for a container names.
        """
        plugins = info.get("Plugins") or {}
        drivers = sorted({"json-file", *(plugins.get("Log") or ())})
        return info | {"Plugins": plugins | {"Log": drivers}, "Runtimes": {}}

    def normalize_container(self, details: Json) -> Json:
        """Give a container that went down with its host the exit code 255, as Docker does.

        Podman reports 0, with the finish time of an earlier run or none.
        """
        state = details["State"]
        started_at, finished_at = (parse_instant(state[key]) for key in ("StartedAt", "FinishedAt"))
        if state["Status"] != "exited" or finished_at >= started_at - _LATE_START:
            return details
        return details | {"State": state | {"ExitCode": 255, "FinishedAt": ""}}

    def pull_from_loopback(self, image: str, request: EngineRequest) -> EngineRequest:
        """The libpod request to pull without TLS, which Podman requires even on loopback."""
        query = {"reference": image, "tlsVerify": "false"}
        return _libpod_request("POST", "/images/pull", query=query)

    def list_networks(self, label: str) -> EngineRequest:
        """The libpod request that lists networks; Podman's Docker API omits their bridges."""
        return _libpod_request("GET", "/networks/json", query=_label_filter(label))

    def create_network(self, body: Json) -> EngineRequest:
        """The libpod request for an unmanaged network, which only uses an existing bridge.

        Otherwise Podman would create the bridge only with the first container, and run a DNS server
        at the gateway's address, where swarmlet's resolver listens.
        """
        options = body["Options"]
        libpod_body = {
            "name": body["Name"],
            "driver": "bridge",
            "network_interface": options[_BRIDGE_NAME],
            "subnets": [
                {"subnet": pool["Subnet"], "gateway": pool["Gateway"]}
                for pool in body["IPAM"]["Config"]
            ],
            "dns_enabled": False,
            "labels": body["Labels"],
            "options": {"mode": "unmanaged", "mtu": options[MTU]},
        }
        return _libpod_request("POST", "/networks/create", body=libpod_body)

    def normalize_network(self, details: Json) -> Json:
        """Convert a libpod network to Docker's form, with a bridge name only if it is unmanaged."""
        options = details.get("options") or {}
        unmanaged = options.get("mode") == "unmanaged"
        return {
            "Id": details["id"],
            "Name": details["name"],
            "Labels": details.get("labels") or {},
            "IPAM": {
                "Config": [
                    {"Subnet": subnet.get("subnet"), "Gateway": subnet.get("gateway")}
                    for subnet in details.get("subnets") or ()
                ]
            },
            "Options": {
                _BRIDGE_NAME: details.get("network_interface") if unmanaged else "",
                MTU: options.get("mtu", ""),
            },
        }


def detect_dialect(server: str) -> EngineDialect:
    """Choose the engine's dialect by the ``Server`` header of a response."""
    return PodmanDialect() if server.startswith("Libpod/") else EngineDialect()


def systemd_unit(socket: Path) -> str:
    """Guess the engine's systemd unit from the path of its socket."""
    return PODMAN_UNIT if "podman" in str(socket) else "docker"


def _libpod_request(
    method: str, path: str, *, query: Mapping[str, str] | None = None, body: Json = None
) -> EngineRequest:
    """Build a request to Podman's own API, which is versioned like Podman itself."""
    return EngineRequest(method, f"/v5.0.0/libpod{path}", query=query, body=body, version=None)


def _label_filter(label: str) -> dict[str, str]:
    return {"filters": json.dumps({"label": [label]})}
