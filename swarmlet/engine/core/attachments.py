"""Plain containers in the cluster's networks, and the host ports that they ask for.

A container that is created in such a network has a label with its ID in the cluster. A container
that was connected later has no label, and is identified by its own ID.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.engine.core import versions
from swarmlet.engine.core.convert import ATTACHED_LABEL, TASK_LABEL, is_one_off, mount_too_new
from swarmlet.engine.core.networks import Endpoint
from swarmlet.engine.core.versions import ApiFeature, ApiVersion
from swarmlet.model.forwarding import ServiceRecord
from swarmlet.model.json_types import Json
from swarmlet.model.objects import ContainerReport

# --- attachments --------------------------------------------------------------------------------

#: The name servers that a user set; the container itself queries the node's resolver.
DNS_LABEL: Final = "swarmlet.dns"

#: Endpoint options: the name of the container's interface in that network, and its sysctls.
_INTERFACE: Final = "com.docker.network.endpoint.ifname"
_SYSCTLS: Final = "com.docker.network.endpoint.sysctls"

#: From this API version on, engines use the MAC address in a request to connect a network.
_CONNECTS_MAC: Final = (1, 54)

#: Limits by device that a container's update may have.
_DEVICE_LIMITS: Final = (
    "BlkioWeightDevice",
    "BlkioDeviceReadBps",
    "BlkioDeviceWriteBps",
    "BlkioDeviceReadIOps",
    "BlkioDeviceWriteIOps",
)

#: On a detached one-off. Its value is the one-off's ID, since an image can hand labels down.
DETACHED_LABEL: Final = "swarmlet.one-off.detached"

#: States in which a container has processes.
_RUNS: Final = frozenset({"running", "paused"})

#: The built-in networks and the special values of ``NetworkMode``.
_MODES: Final = frozenset({"", "default", "bridge", "host", "none", "nat"})


class PlainContainer(msgspec.Struct, frozen=True, kw_only=True):
    """A container that belongs to no task. ``places`` are its addresses by network name."""

    label: str = ""
    container_id: str
    name: str
    running: bool = False
    places: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    nameservers: tuple[str, ...] = ()


class EndpointRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A user's request to attach a container to one network, with optional address and aliases."""

    network: str
    address: str = ""
    aliases: tuple[str, ...] = ()


# --- engine responses ---------------------------------------------------------------------------


def is_detached(summary: Mapping[str, Json]) -> bool:
    """Whether an entry of ``GET /containers/json`` is a one-off that needs no client."""
    labels = summary.get("Labels") or {}
    return is_one_off(summary) and labels.get(DETACHED_LABEL) == labels.get(ATTACHED_LABEL)


def report_of_one_off(summary: Mapping[str, Json]) -> ContainerReport:
    name = summary["Names"][0].removeprefix("/")
    is_running = summary.get("State") in _RUNS
    return ContainerReport(summary["Labels"][ATTACHED_LABEL], summary["Id"], name, is_running)


def parse_listed_container(summary: Mapping[str, Json]) -> PlainContainer | None:
    """Parse one entry of ``GET /containers/json``; None for the container of a task."""
    labels = summary.get("Labels") or {}
    if TASK_LABEL in labels:
        return None
    networks = (summary.get("NetworkSettings") or {}).get("Networks") or {}
    return PlainContainer(
        label=labels.get(ATTACHED_LABEL, ""),
        container_id=summary["Id"],
        name=next(iter(summary.get("Names") or ["/"])).removeprefix("/"),
        running=summary.get("State") in _RUNS,
        places={name: _address(endpoint or {}) for name, endpoint in networks.items()},
        nameservers=nameservers(labels),
    )


def with_inspection(container: PlainContainer, details: Mapping[str, Json]) -> PlainContainer:
    """Update a listed container's name and running state from ``GET /containers/ID/json``."""
    return replace(
        container,
        name=str(details["Name"]).removeprefix("/"),
        running=(details.get("State") or {}).get("Status") in _RUNS,
    )


def nameservers(labels: Mapping[str, str]) -> tuple[str, ...]:
    """The name servers that the user set for a container, read from its label."""
    return tuple(filter(None, labels.get(DNS_LABEL, "").split(",")))


def _address(endpoint: Mapping[str, Json]) -> str:
    """An endpoint's requested address, which a stopped container keeps, or its current one."""
    requested = (endpoint.get("IPAMConfig") or {}).get("IPv4Address") or ""
    return str(requested or endpoint.get("IPAddress") or "")


# --- user requests ------------------------------------------------------------------------------


def requested_networks(body: Mapping[str, Json]) -> list[str]:
    """The networks named in a container-create body, with that of ``NetworkMode`` first."""
    mode, endpoints = network_mode(body), _endpoints(body)
    primary = [mode] if mode in endpoints or not is_builtin_mode(mode) else []
    return list(dict.fromkeys([*primary, *endpoints]))


def network_mode(body: Mapping[str, Json]) -> str:
    return str(get_field(_host_config(body), "NetworkMode") or "")


def is_builtin_mode(name: str) -> bool:
    """Whether a name is a built-in network mode, and so never a network of the cluster."""
    return name in _MODES or name.startswith("container:")


def requested_endpoint(body: Mapping[str, Json], network: str) -> EndpointRequest:
    """The address and aliases that a container-create body requests in one network."""
    return parse_endpoint_config(network, _endpoints(body).get(network))


def parse_endpoint_config(network: str, config: Json) -> EndpointRequest:
    config = _object(config)
    ipam = _object(get_field(config, "IPAMConfig"))
    aliases = get_field(config, "Aliases")
    return EndpointRequest(
        network=network,
        address=str(get_field(ipam, "IPv4Address") or ""),
        aliases=tuple(map(str, aliases)) if isinstance(aliases, list) else (),
    )


def requested_hostname(body: Mapping[str, Json]) -> str:
    return str(get_field(body, "Hostname") or "")


def requested_dns(body: Mapping[str, Json]) -> tuple[str, ...]:
    servers = get_field(_host_config(body), "Dns")
    return tuple(map(str, servers)) if isinstance(servers, list) else ()


def required_features(body: Mapping[str, Json], api: ApiVersion, client: ApiVersion) -> str:
    """An error message if the engine is too old for essential options of a container create.

    Returns "" if there are none. ``api`` is the engine's API version, ``client`` the client's.
    """
    for mount in _mounts(body):
        volume, bind = (_object(get_field(mount, f"{kind}Options")) for kind in ("Volume", "Bind"))
        if reason := mount_too_new(
            api,
            subpath=bool(get_field(volume, "Subpath")),
            read_only=bool(get_field(bind, "ReadOnlyForceRecursive")),
        ):
            return reason
    required = [
        feature for config in _endpoints(body).values() for feature in _required_features(config)
    ]
    if any(get_field(mount, "Type") == "image" for mount in _mounts(body)):
        required.append(ApiFeature((1, 48), "a mount of an image"))
    return "; ".join(versions.unsupported_features(required, client, api))


def ignored_features(body: Mapping[str, Json], api: ApiVersion, client: ApiVersion) -> list[str]:
    """Warnings about the options of a container-create body that an older engine ignores."""
    host, health = _host_config(body), _object(get_field(body, "Healthcheck"))
    features = [
        feature for config in _endpoints(body).values() for feature in _optional_features(config)
    ]
    features += [ApiFeature((1, 43), "an annotation")] if get_field(host, "Annotations") else []
    features += (
        [ApiFeature((1, 44), "health-start-interval")] if get_field(health, "StartInterval") else []
    )
    if any(
        get_field(_object(get_field(mount, "TmpfsOptions")), "Options") for mount in _mounts(body)
    ):
        features.append(ApiFeature((1, 46), "an option of a tmpfs beside its size and mode"))
    ignored = versions.unsupported_features(dict.fromkeys(features), client, api)
    return [f"{reason}, and has no effect on this node" for reason in ignored]


def connect_features(config: Json) -> list[ApiFeature]:
    """The features in a ``network connect`` request that need a newer API version.

    A MAC address is not included: clients have sent one since API 1.25, and engines accept it.
    """
    return [*_required_features(config), *_optional_features(config)]


def update_features(body: Mapping[str, Json]) -> list[ApiFeature]:
    """The newer API features in a request to update a container's limits."""
    has_limits = any(get_field(body, name) for name in _DEVICE_LIMITS)
    return (
        [ApiFeature((1, 55), "a limit for a block device of a running container")]
        if has_limits
        else []
    )


def _required_features(endpoint: Json) -> list[ApiFeature]:
    options = _object(get_field(_object(endpoint), "DriverOpts"))
    return [ApiFeature((1, 48), "the name of an interface")] if _INTERFACE in options else []


def _optional_features(endpoint: Json) -> list[ApiFeature]:
    config = _object(endpoint)
    options = _object(get_field(config, "DriverOpts"))
    return [
        *([ApiFeature((1, 46), "a sysctl of one interface")] if _SYSCTLS in options else []),
        *([ApiFeature((1, 48), "gw-priority")] if get_field(config, "GwPriority") else []),
    ]


def create_body(
    body: Mapping[str, Json],
    *,
    ident: str,
    names: Mapping[str, str],
    endpoints: Mapping[str, Endpoint],
) -> tuple[Json, dict[str, Json]]:
    """Rewrite a container-create body so that the container joins the cluster's networks.

    Returns the body, and the ``EndpointConfig`` of each further network to connect afterwards:
    engines before API 1.44 accept only one in a create. ``names`` maps the body's network
    references to the engine's network names, and ``endpoints`` maps those to overlay addresses.
    """
    requested = _endpoints(body)
    configs = {
        name: with_address(requested.get(reference), endpoints[name].address)
        if name in endpoints
        else _object(requested.get(reference))
        for reference, name in names.items()
    }
    labels = {
        **_object(get_field(body, "Labels")),
        ATTACHED_LABEL: ident,
        **({DNS_LABEL: ",".join(requested_dns(body))} if requested_dns(body) else {}),
    }
    host = _host_config(body)
    first = names.get(network_mode(body), next(iter(configs)))
    gateways = list(dict.fromkeys(endpoint.gateway for endpoint in endpoints.values()))
    host = replace_fields(host, NetworkMode=first, Dns=gateways)
    networking = replace_fields(
        _object(get_field(body, "NetworkingConfig")), EndpointsConfig={first: configs.pop(first)}
    )
    return replace_fields(
        body, Labels=labels, HostConfig=host, NetworkingConfig=networking
    ), configs


def before_1_44(body: Mapping[str, Json]) -> tuple[Json, dict[str, Json]]:
    """Keep one network in a create body, as API < 1.44 needs; return the others separately.

    This is for local networks only. The first network's MAC address moves to the container.
    """
    configs = dict(_endpoints(body))
    if not configs:
        return body, {}
    mode = network_mode(body)
    first = mode if mode in configs else next(iter(configs))
    primary = configs.pop(first)
    networking = replace_fields(
        _object(get_field(body, "NetworkingConfig")), EndpointsConfig={first: primary}
    )
    mac = get_field(_object(primary), "MacAddress") or get_field(body, "MacAddress")
    mac_field = {"MacAddress": mac} if mac else {}
    return replace_fields(body, NetworkingConfig=networking, **mac_field), configs


def ignored_mac_addresses(connected: Mapping[str, Json], api: ApiVersion) -> list[str]:
    """A warning for each network that is connected after the create, and loses its MAC address."""
    features = (
        ApiFeature(_CONNECTS_MAC, f"a MAC address in network {name}, which is not the first one,")
        for name, config in connected.items()
        if get_field(_object(config), "MacAddress")
    )
    ignored = versions.unsupported_features(features, _CONNECTS_MAC, api)
    return [f"{reason}, and has no effect on this node" for reason in ignored]


def with_address(config: Json, address: str) -> Json:
    config = _object(config)
    ipam = _object(get_field(config, "IPAMConfig"))
    return replace_fields(config, IPAMConfig=replace_fields(ipam, IPv4Address=address))


def get_field(document: Mapping[str, Json], name: str) -> Json:
    """Get a JSON field as Go's decoder does: by exact name, else ignoring case."""
    if name in document:
        return document[name]
    return next((v for k, v in document.items() if k.casefold() == name.casefold()), None)


def replace_fields(document: Mapping[str, Json], **fields: Json) -> dict[str, Json]:
    """Return a JSON object with these fields set, and their variants in other case removed."""
    folded_names = {name.casefold() for name in fields}
    return {k: v for k, v in document.items() if k.casefold() not in folded_names} | fields


def requested_storage(body: Mapping[str, Json]) -> tuple[list[str], list[str], list[str]]:
    """A new container's local volumes, its paths of the host, and its ``VolumesFrom``."""
    host = _host_config(body)

    def texts(field: str) -> list[str]:
        items = get_field(host, field)
        return [str(item) for item in items] if isinstance(items, list) else []

    sources = [bind.partition(":")[0] for bind in texts("Binds") if ":" in bind]
    if get_field(host, "VolumeDriver") not in (None, "", "local"):
        sources = [source for source in sources if source.startswith("/")]
    for mount in _mounts(body):
        driver = _object(get_field(_object(get_field(mount, "VolumeOptions")), "DriverConfig"))
        is_plain = get_field(driver, "Name") in (None, "", "local")
        if is_plain and not get_field(driver, "Options") and get_field(mount, "Type") != "image":
            sources.append(str(get_field(mount, "Source") or ""))
    paths = [source for source in sources if source.startswith("/")]
    volumes = [source for source in sources if source and not source.startswith("/")]
    return volumes, paths, texts("VolumesFrom")


def with_volumes_from(body: Mapping[str, Json], containers: list[str]) -> dict[str, Json]:
    host = replace_fields(_host_config(body), VolumesFrom=containers)
    return replace_fields(body, HostConfig=host)


def _host_config(body: Mapping[str, Json]) -> dict[str, Json]:
    return _object(get_field(body, "HostConfig"))


def _mounts(body: Mapping[str, Json]) -> list[dict[str, Json]]:
    mounts = get_field(_host_config(body), "Mounts")
    return [_object(mount) for mount in mounts] if isinstance(mounts, list) else []


def _endpoints(body: Mapping[str, Json]) -> dict[str, Json]:
    return _object(get_field(_object(get_field(body, "NetworkingConfig")), "EndpointsConfig"))


def _object(value: Json) -> dict[str, Json]:
    return value if isinstance(value, dict) else {}


# Conflicts between the host ports of plain containers and the published ports of services.
#
# Services are published at IPv4 addresses, so a binding to an IPv6 address never conflicts. A port
# that the engine chooses itself is not checked.

#: Modes without ports of their own: the engine ignores those that are given.
_NONE: Final = ("host", "none", "container:")

_WILDCARDS: Final = frozenset({"", "0.0.0.0"})  # noqa: S104 - compared, not listened on


def find_port_conflict(
    host_config: Mapping[str, Json], services: Sequence[ServiceRecord]
) -> tuple[str, ServiceRecord] | None:
    """The first requested host port (``ADDRESS:PORT``) that a service publishes, and the service.

    ``host_config`` is the engine's ``HostConfig``. Any port of a range counts.
    """
    for address, first, last, protocol in _requested_ranges(host_config):
        for service in services:
            publish_address = service.publish_address
            if publish_address and address not in _WILDCARDS and address != publish_address:
                continue
            for port in service.ports:
                if port.protocol == protocol and first <= port.published <= last:
                    return f"{address or '0.0.0.0'}:{port.published}", service  # noqa: S104
    return None


def _requested_ranges(host_config: Mapping[str, Json]) -> Iterator[tuple[str, int, int, str]]:
    """Yield address, first port, last port and protocol of each requested IPv4 host binding."""
    if str(host_config.get("NetworkMode") or "").startswith(_NONE):
        return
    for target, bindings in (host_config.get("PortBindings") or {}).items():
        protocol = target.partition("/")[2] or "tcp"
        for binding in bindings or ():
            address = str(binding.get("HostIp") or "")
            first, _, last = str(binding.get("HostPort") or "").partition("-")
            if ":" not in address and first.isdecimal() and int(first):
                yield address, int(first), int(last) if last.isdecimal() else int(first), protocol
