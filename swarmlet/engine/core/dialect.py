"""A request to an engine, and the one place that knows how engines differ.

Every engine speaks the Docker Engine's API. :class:`EngineDialect` says what Docker means by it,
and a subclass what another engine does in another way. Callers ask for a property, never for a
name.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple

from swarmlet.engine.core.convert import parse_instant
from swarmlet.engine.core.versions import NEWEST_API, ApiVersion
from swarmlet.model.networks import MTU
from swarmlet.runtime.clock import SECOND, Seconds

Json = Any  # what the engine answers; callers know the shape from the Engine API


# --- requests -----------------------------------------------------------------------------------

#: Reads of state wait for the engine's locks of one container at most.
READ_TIMEOUT: Final = Seconds(30.0)


class EngineRequest(NamedTuple):
    """One call. ``read_timeout`` is the longest silence of the engine.

    The engine is asked in ``version`` or the nearest that it speaks; None names no version.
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

#: Where Podman's unit listens.
PODMAN_SOCKET: Final = "/run/podman/podman.sock"

#: Podman notes the start of a container after it: a short run may have ended by then. No host boots
#: within this time.
_LATE_START: Final = 2 * SECOND


class EngineDialect:
    """The Docker Engine."""

    name: ClassVar[str] = "Docker Engine"

    #: The first release that will do, "" where its API version tells.
    oldest: ClassVar[str] = ""

    #: The oldest API version that all its releases speak; None where ``GET /version`` is asked.
    oldest_api: ClassVar[ApiVersion | None] = None

    #: Whether it makes the bridge of a network, at each of its starts too, and removes it.
    makes_bridges: ClassVar[bool] = True

    #: Whether it forwards ports of the host to containers in the cluster's networks.
    forwards_ports: ClassVar[bool] = True

    #: Whether it lists the address of a container that does not run.
    lists_idle_addresses: ClassVar[bool] = True

    #: Whether its containers end when its process ends (unless it was told to leave them).
    holds_containers: ClassVar[bool] = True

    #: Whether lines of a log begin with their details where they are asked for.
    details_logs: ClassVar[bool] = True

    #: Its own words for what happens to containers, by Docker's words.
    events: ClassVar[Mapping[str, str]] = {}

    #: The states of containers that do not run, as its filters know them.
    stopped_states: ClassVar[tuple[str, ...]] = ("created", "exited", "dead")

    #: Whether it can filter events by the name of a label, without a value.
    filters_label_names: ClassVar[bool] = True

    #: Whether it knows itself when to check the health of a container. Else systemd tells it.
    times_checks: ClassVar[bool] = True

    def supports_systemd(self, info: Json) -> bool:
        """Whether it can have timers of systemd, by its answer to ``GET /info``."""
        return False

    def check_health(self, container: str) -> EngineRequest:
        """Ask it to check the health of a container now, as such a timer does."""
        raise NotImplementedError

    def normalize_info(self, info: Json) -> Json:
        """Its answer to ``GET /info``, as Docker gives it."""
        return info

    def normalize_container(self, details: Json) -> Json:
        """A container of its answers, as Docker shows one."""
        return details

    def pull_from_loopback(self, image: str, request: EngineRequest) -> EngineRequest:
        """Ask for an image of a registry without TLS; ``request`` is Docker's."""
        return request

    def list_networks(self, label: str) -> EngineRequest:
        """Ask for all networks that have a label."""
        return EngineRequest("GET", "/networks", query=_label_filter(label))

    def create_network(self, body: Json) -> EngineRequest:
        """Ask for a bridge network; the body is Docker's."""
        return EngineRequest("POST", "/networks/create", body=body)

    def normalize_network(self, details: Json) -> Json:
        """A network of its answers, as Docker shows one."""
        return details


class PodmanDialect(EngineDialect):
    """Podman. Its own API, at the same socket, is asked for what Docker's cannot say."""

    name = "Podman"
    oldest = "5.4"  # the first that leaves a bridge alone (mode "unmanaged")
    #: ``GET /version`` starts programs, which may take seconds.
    oldest_api: ClassVar[ApiVersion | None] = (1, 24)
    makes_bridges = False
    forwards_ports = False  # it only reserves them: an unmanaged bridge gets no firewall rules
    lists_idle_addresses = False
    holds_containers = False
    times_checks = False
    details_logs = False
    stopped_states: ClassVar[tuple[str, ...]] = ("created", "exited")
    filters_label_names = False  # 5.4 takes a name alone for a label with an empty value
    events: ClassVar[Mapping[str, str]] = {"destroy": "remove"}

    def supports_systemd(self, info: Json) -> bool:
        """It is built with or without; only with it can it log to the journal."""
        return "journald" in ((info.get("Plugins") or {}).get("Log") or ())

    def check_health(self, container: str) -> EngineRequest:
        """Docker's API cannot say that."""
        return _libpod_request("GET", f"/containers/{container}/healthcheck")

    def normalize_info(self, info: Json) -> Json:
        """It accepts the log driver json-file as a name of k8s-file, but does not list it."""
        plugins = info.get("Plugins") or {}
        drivers = sorted({"json-file", *(plugins.get("Log") or ())})
        return info | {"Plugins": plugins | {"Log": drivers}}

    def normalize_container(self, details: Json) -> Json:
        """One that went down with its host: Docker shows that it failed, with the exit code 255.

        Podman shows 0, and as its end that of an earlier run, or none.
        """
        state = details["State"]
        started_at, finished_at = (parse_instant(state[key]) for key in ("StartedAt", "FinishedAt"))
        if state["Status"] != "exited" or finished_at >= started_at - _LATE_START:
            return details
        return details | {"State": state | {"ExitCode": 255, "FinishedAt": ""}}

    def pull_from_loopback(self, image: str, request: EngineRequest) -> EngineRequest:
        """It wants TLS on loopback too, unless it is told otherwise."""
        query = {"reference": image, "tlsVerify": "false"}
        return _libpod_request("POST", "/images/pull", query=query)

    def list_networks(self, label: str) -> EngineRequest:
        """Docker's API does not show the bridge."""
        return _libpod_request("GET", "/networks/json", query=_label_filter(label))

    def create_network(self, body: Json) -> EngineRequest:
        """Ask it to plug containers into a bridge that is there, and to do nothing else.

        It would make a bridge for the first container only, with a DNS server at the gateway's
        address, which is our resolver's.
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
        """Without a bridge if it means to make that itself: such a network is not ours."""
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
    """By the header ``Server`` of any answer."""
    return PodmanDialect() if server.startswith("Libpod/") else EngineDialect()


def systemd_unit(socket: Path) -> str:
    """The unit of systemd that is to answer at a socket, as long as nobody does."""
    return "podman.socket" if "podman" in str(socket) else "docker"


def _libpod_request(
    method: str, path: str, *, query: Mapping[str, str] | None = None, body: Json = None
) -> EngineRequest:
    """A request of Podman's own API, whose versions are its releases."""
    return EngineRequest(method, f"/v5.0.0/libpod{path}", query=query, body=body, version=None)


def _label_filter(label: str) -> dict[str, str]:
    return {"filters": json.dumps({"label": [label]})}
