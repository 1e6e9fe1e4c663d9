"""A network as the API answers: an overlay of the cluster, or a local network of an engine.

Engines send null for an empty list or mapping.
"""

from typing import Final

from swarmlet.model.api.docker.base import Kind, Part, always
from swarmlet.model.networks import IpamConfig


class ApiIpam(Part, frozen=True):
    driver: str = always("default")
    options: dict[str, str] | None = always(None)
    config: tuple[IpamConfig, ...] | None = always(None)


class ConfigSource(Part, frozen=True):
    """The network from which a network takes its settings (``--config-from``)."""

    network: str = always("")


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


class CreatedNetwork(Part, frozen=True):
    id: str = always("", name="Id")
    warning: str = always("")


class PrunedNetworks(Part, frozen=True):
    networks_deleted: tuple[str, ...] | None = always(None)


NETWORKS: Final = Kind("/networks", ApiNetwork)
