"""The form of networks in the API's replies, for overlays and for an engine's own.

Engines send null for an empty list or mapping.
"""

from typing import Final

from msgspec import field

from swarmlet.model.api.docker.base import Kind
from swarmlet.model.api_parts import Part, always
from swarmlet.model.networks import IpamConfig


class ApiIpam(Part, frozen=True):
    driver: str = always("default")
    options: dict[str, str] | None = always(None)
    config: tuple[IpamConfig, ...] | None = always(None)


class ConfigSource(Part, frozen=True):
    """The network from which a network takes its settings (``--config-from``)."""

    network: str = always("")


class NetworkPeer(Part, frozen=True):
    name: str = always("")
    ip: str = always("")


class SubnetUsage(Part, frozen=True):
    ips_in_use: int = always(0)
    dynamic_ips_available: int = always(0)


class IpamStatus(Part, frozen=True):
    subnets: dict[str, SubnetUsage] | None = None


class NetworkStatus(Part, frozen=True):
    ipam: IpamStatus | None = field(default=None, name="IPAM")


class NetworkTask(Part, frozen=True):
    name: str = always("")
    endpoint_id: str = always("")
    endpoint_ip: str = always("")
    info: dict[str, str] | None = always(None)


class NetworkService(Part, frozen=True):
    vip: str = always("", name="VIP")
    ports: tuple[str, ...] | None = always(())
    local_lb_index: int = always(0, name="LocalLBIndex")
    tasks: tuple[NetworkTask, ...] | None = always(())


class ApiNetwork(Part, frozen=True):
    name: str = always("")
    id: str = always("", name="Id")
    created: str = ""
    scope: str = ""
    driver: str = ""
    enable_ipv6: bool = always(default=False, name="EnableIPv6")
    ipam: ApiIpam = always(ApiIpam(), name="IPAM")
    internal: bool = always(default=False)
    attachable: bool = always(default=False)
    ingress: bool = always(default=False)
    config_from: ConfigSource = always(ConfigSource())
    config_only: bool = always(default=False)
    #: The endpoints on the answering node by container ID, as its engine describes them.
    containers: dict[str, object] | None = always(None)
    options: dict[str, str] | None = always(None)
    labels: dict[str, str] | None = always(None)
    #: A list of networks lacks these three fields. ``services`` needs ``verbose=true``.
    peers: tuple[NetworkPeer, ...] | None = None
    status: NetworkStatus | None = None
    services: dict[str, NetworkService] | None = None
    #: Only for clients of API 1.47 or later.
    enable_ipv4: bool | None = field(default=None, name="EnableIPv4")


class CreatedNetwork(Part, frozen=True):
    id: str = always("", name="Id")
    warning: str = always("")


class PrunedNetworks(Part, frozen=True):
    networks_deleted: tuple[str, ...] | None = always(None)


NETWORKS: Final = Kind("/networks", ApiNetwork)
