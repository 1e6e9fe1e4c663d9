"""Builds and parses the engine's bridge networks that implement overlay networks on a node."""

from ipaddress import ip_network
from typing import Final, NamedTuple

from swarmlet.engine.core.versions import ApiVersion
from swarmlet.model.forwarding import NetworkRecord
from swarmlet.model.json_types import JsonObject
from swarmlet.model.networks import MTU

#: Marks the engine's copy of a cluster's network; its value is the network's identifier.
NETWORK_LABEL: Final = "com.docker.swarm.network.id"

#: Ends the name of a local copy if the engine has a network of that name, as of Swarm or Compose.
BESIDE_SWARM: Final = ".swarmlet"

GATEWAY_MODE: Final = "com.docker.network.bridge.gateway_mode_ipv4"

#: The API version of Docker Engine 28.0.
_HAS_GATEWAY_MODES: Final[ApiVersion] = (1, 48)


class Endpoint(NamedTuple):
    """A container's address in one network. ``network`` is the engine's ID of that network.

    ``name`` is the cluster's name of the network.
    """

    network: str
    address: str
    gateway: str
    name: str


def network_body(
    record: NetworkRecord, *, bridge: str, mtu: int, api: ApiVersion = _HAS_GATEWAY_MODES
) -> JsonObject:
    """Body of ``POST /networks/create``, for an engine that speaks ``api``."""
    # Engines from 28 on drop what comes to a container from outside its bridge. Engine 27 has
    # other modes, and refuses this one.
    modes = {GATEWAY_MODE: "nat-unprotected"} if api >= _HAS_GATEWAY_MODES else {}
    return {
        "Name": record.name,
        "Driver": "bridge",
        "CheckDuplicate": True,
        "IPAM": {"Config": [{"Subnet": record.subnet, "Gateway": record.gateway}]},
        "Attachable": record.attachable,
        "Labels": {NETWORK_LABEL: record.id},
        "Options": {
            "com.docker.network.bridge.name": bridge,
            MTU: str(mtu),
            # swarmlet's own rules decide about access, in the same way on every node.
            "com.docker.network.bridge.enable_ip_masquerade": "false",
            **modes,
        },
    }


def network_matches(network: JsonObject, record: NetworkRecord, bridge: str) -> bool:
    """Whether the engine's network is the one that :func:`network_body` asks for."""
    pools = (network.get("IPAM") or {}).get("Config") or [{}]
    options = network.get("Options") or {}
    return (
        (network.get("Labels") or {}).get(NETWORK_LABEL) == record.id
        and pools[0].get("Subnet") == record.subnet
        and pools[0].get("Gateway") == record.gateway
        and options.get("com.docker.network.bridge.name") == bridge
    )


def network_collides(network: JsonObject, record: NetworkRecord) -> bool:
    """Whether the engine's network has the name or addresses that another one needs."""
    if str(network["Name"]).removesuffix(BESIDE_SWARM) == record.name:
        return True
    pools = (network.get("IPAM") or {}).get("Config") or ()
    wanted = ip_network(record.subnet)
    return any(wanted.overlaps(ip_network(pool["Subnet"])) for pool in pools)


def network_mtu(network: JsonObject) -> str:
    """The MTU option of an engine's network; "" if it has none."""
    return str((network.get("Options") or {}).get(MTU, ""))


def container_endpoints(container: JsonObject) -> dict[str, tuple[str, str]]:
    """A container's IPv4 and MAC addresses, by the engine's network ID.

    Accepts a listed or an inspected container. Endpoints that are not up are left out.
    """
    networks = (container.get("NetworkSettings") or {}).get("Networks") or {}
    return {
        str(endpoint["NetworkID"]): (
            str(endpoint["IPAddress"]),
            str(endpoint["MacAddress"]).lower(),
        )
        for endpoint in networks.values()
        if endpoint
        and endpoint.get("NetworkID")
        and endpoint.get("IPAddress")
        and endpoint.get("MacAddress")
    }


def container_pid(details: JsonObject) -> int:
    """The PID of an inspected container; 0 if it does not run."""
    state = details.get("State") or {}
    return int(state.get("Pid") or 0) if state.get("Running") else 0
