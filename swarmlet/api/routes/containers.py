"""Container routes that involve the cluster: overlay networks, task filters and published ports.

A plain container that joins an overlay network gets its address from the managers before the
request goes to the engine (:mod:`swarmlet.agent.networks.attachments`).
"""

from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote, urlencode

import msgspec

from swarmlet.api.access.containers import shows_container
from swarmlet.api.core import filters, messages, network_shapes
from swarmlet.api.core.versions import require_supported
from swarmlet.api.handler import ApiCall, ApiResponse, manager_view
from swarmlet.api.routes import networks, pruning
from swarmlet.api.routes.network_lookup import EngineNetworks
from swarmlet.control import forwarding
from swarmlet.engine.core import attachments
from swarmlet.engine.core.convert import SERVICE_LABEL, TASK_LABEL, task_id_of
from swarmlet.engine.core.networks import BESIDE_SWARM
from swarmlet.errors import (
    EngineError,
    EngineUnavailable,
    FailedPrecondition,
    InvalidInput,
    NotAllowed,
    NotFound,
    PortTaken,
    SwarmletError,
)
from swarmlet.model import label_places
from swarmlet.model.compose_projects import CREATED_LABEL
from swarmlet.model.forwarding import Attachment, NetworkRecord
from swarmlet.model.json_types import Json
from swarmlet.model.labels import Place
from swarmlet.model.network_policies.labels import has_policy
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.objects import AttachedContainer, Network, Task

# From this API version on, a create takes several networks, each with a MAC address.
_HAS_ENDPOINT_LIST: Final = (1, 44)

NOT_THE_CLUSTERS: Final = (
    "the containers of Docker Compose are not the cluster's: they run on this node alone, without "
    "copies or backups; use swarmlet compose, or the docker in the PATH of swarmlet as-docker"
)


async def list_containers(call: ApiCall) -> ApiResponse | None:
    """``GET /containers/json``: the engine's list, with cluster network IDs and ``is-task``.

    The engine recognises only real Swarm tasks. It also reports the IDs of its local copies of
    overlay networks, which would make Compose recreate those containers every time.
    """
    criteria = filters.parse_filters(call.query.get("filters", ""))
    is_task = filters.parse_flag(criteria, "is-task")
    cluster_ids = await cluster_network_ids(call)
    if is_task is None and not cluster_ids and call.caller.is_admin:
        return None
    return ApiResponse(await local_containers(call, criteria, cluster_ids))


async def local_containers(
    call: ApiCall, criteria: filters.Filters, cluster_ids: Mapping[str, str]
) -> list[Json]:
    """List this node's containers that match the filters and that the caller may see."""
    is_task = filters.parse_flag(criteria, "is-task")
    query = dict(call.query)
    if not call.caller.is_admin:
        query = _without_references(query, criteria)
    if criteria:
        query["filters"] = _engine_filters(criteria, cluster_ids)
    limit = "" if is_task is None and call.caller.is_admin else query.pop("limit", "")
    last = int(limit) if limit.isdecimal() else 0  # the limit applies after our filter
    if last:
        query["all"] = "1"
    containers = await pruning.list_engine_objects(call, "/containers/json", **query)
    for container in containers:
        for endpoint in _endpoints(container).values():
            endpoint["NetworkID"] = cluster_ids.get(endpoint["NetworkID"], endpoint["NetworkID"])
    matching = [c for c in containers if is_task in {None, bool(task_id_of(c))}]
    if not call.caller.is_admin:
        matching = [container for container in matching if shows_container(call, container)]
    return matching[: last or None]


def _without_references(query: dict[str, str], criteria: filters.Filters) -> dict[str, str]:
    """The query parameters that a non-admin may use. Refuses filters that can probe a container."""
    if named := sorted(criteria.keys() & {"before", "since"}):
        raise NotAllowed(f"only an admin can use the filter {named[0]}")
    return {name: query[name] for name in ("all", "limit", "size") if name in query}


async def with_listed_networks(call: ApiCall, container: Json, task: Task | None) -> Json:
    """An inspected container with cluster network IDs in place of the engine's local IDs.

    ``task`` is given for a container on another node, whose local IDs are unknown here.
    """
    endpoints = _endpoints(container)
    if task is not None:
        view = call.backend.view()
        task_networks = (view.network(attachment.network_id) for attachment in task.attachments)
        for network in filter(None, task_networks):
            if network.spec.name in endpoints:
                endpoints[network.spec.name]["NetworkID"] = network.id
    elif endpoints.keys() - NODE_LOCAL:
        cluster_ids = await cluster_network_ids(call)
        for endpoint in endpoints.values():
            endpoint["NetworkID"] = cluster_ids.get(endpoint["NetworkID"], endpoint["NetworkID"])
    return container


def _endpoints(container: Json) -> Json:
    return (container.get("NetworkSettings") or {}).get("Networks") or {}


def _engine_filters(criteria: filters.Filters, cluster_ids: Mapping[str, str]) -> str:
    """Container filters for the engine: without ``is-task``, and with its local network IDs."""
    ids = {original: copy for copy, original in cluster_ids.items()}
    rest = {name: values for name, values in criteria.items() if name != "is-task"}
    if "network" in rest:
        rest["network"] = tuple(ids.get(value, value) for value in rest["network"])
    return msgspec.json.encode(rest).decode()


async def cluster_network_ids(call: ApiCall) -> dict[str, str]:
    """The cluster's ID of each overlay network, by the ID of the engine's local copy."""
    if call.backend.local_state().state == "inactive":
        return {}
    overlays = await EngineNetworks(call).list_overlays()
    return {overlay["Id"]: network_shapes.cluster_network_id(overlay) for overlay in overlays}


async def create_container(
    call: ApiCall, changed: Json = None, remarks: Sequence[str] = ()
) -> ApiResponse | None:
    """``POST /containers/create``: allocate addresses for overlay networks, or pass it on.

    A route that comes before this one may have ``changed`` the body, and have further warnings.
    """
    body = changed or await lenient_body(call)
    engine_version = (await call.engine.versions()).newest
    if reason := attachments.required_features(body, engine_version, call.version):
        raise InvalidInput(reason)
    warnings = [*remarks, *attachments.ignored_features(body, engine_version, call.version)]
    if isinstance(labels := attachments.get_field(body, "Labels"), dict):
        if has_policy(labels):
            raise InvalidInput(
                "a network policy holds only for a service; remove swarmlet.policy.*"
            )
        warnings += label_places.describe(labels, Place.PLAIN_CONTAINER)
        if CREATED_LABEL in labels and call.backend.local_state().state != "inactive":
            if call.exchange.is_from_script:
                raise FailedPrecondition(NOT_THE_CLUSTERS)
            warnings.append(NOT_THE_CLUSTERS)
    network_names = attachments.requested_networks(body)
    overlays = {
        name: record
        for name in network_names
        if not attachments.is_builtin_mode(name) and (record := await _overlay(call, name))
    }
    mode = attachments.network_mode(body)
    is_exclusive = mode in {"host", "none"} or mode.startswith("container:")
    if not overlays:
        create_body, extra_endpoints = attachments.before_1_44(body)
        if is_exclusive or create_body == body or engine_version >= _HAS_ENDPOINT_LIST:
            return await _create(call, body, {}, warnings) if warnings or changed else None
        return await _create(call, create_body, extra_endpoints, warnings)
    if is_exclusive:
        raise InvalidInput(
            f"a container with network mode {mode} cannot be in network {next(iter(overlays))}"
        )
    for record in overlays.values():
        _require_attachable(record)
    requested = {r.id: attachments.requested_endpoint(body, name) for name, r in overlays.items()}
    container = AttachedContainer(
        id=call.backend.new_id(),
        node_id=call.backend.local_state().node_id,
        name=call.query.get("name", "").removeprefix("/"),
        hostname=attachments.requested_hostname(body),
        attachments=tuple(Attachment(i, p.address, p.aliases) for i, p in requested.items()),
    )
    names = {name: overlays[name].name if name in overlays else name for name in network_names}
    records = {record.id: record for record in overlays.values()}
    async with call.backend.attachments().attaching(
        container, attachments.requested_dns(body)
    ) as endpoints:
        allocated = dict(zip([records[i].name for i in requested], endpoints, strict=True))
        create_body, extra_endpoints = attachments.create_body(
            body, ident=container.id, names=names, endpoints=allocated
        )
        if engine_version < _HAS_ENDPOINT_LIST:
            create_body, _ = attachments.before_1_44(create_body)
        return await _create(call, create_body, extra_endpoints, warnings)


async def _create(
    call: ApiCall, body: Json, extra_endpoints: Mapping[str, Json], warnings: list[str]
) -> ApiResponse:
    """Create a container in the engine and connect its further networks; undo on failure."""
    response = await call.request_engine(
        "POST", f"/containers/create?{urlencode(call.query)}", body
    )
    created = msgspec.json.decode(response.body)
    container_id = quote(str(created["Id"]), safe="")
    try:
        for name, config in extra_endpoints.items():
            connected = {"Container": container_id, "EndpointConfig": config}
            await call.request_engine(
                "POST", f"/networks/{quote(name, safe='')}/connect", connected
            )
    except SwarmletError:
        await call.request_engine("DELETE", f"/containers/{container_id}?force=1&v=1")
        raise
    engine_version = (await call.engine.versions()).newest
    ignored = attachments.ignored_mac_addresses(extra_endpoints, engine_version)
    created["Warnings"] = [*(created.get("Warnings") or ()), *warnings, *ignored]
    return ApiResponse(created, response.status)


async def update_container(call: ApiCall) -> None:
    """``POST /containers/{id}/update``: refuse fields that the engine lacks, else pass it on."""
    features = attachments.update_features(await lenient_body(call))
    await require_supported(call.engine, call.version, features)


async def start_container(call: ApiCall) -> ApiResponse | None:
    """Refuse to start or restart a container whose port a service publishes; else pass it on.

    The engine misses such a conflict, because a service's ports are kernel rules, not sockets.
    """
    services = [service for service in call.backend.publishing_services() if service.ports]
    if not services:
        return None
    try:
        details = await _inspect(call, {"Container": call.params["id"]})
    except (EngineError, NotFound):
        return None  # the engine reports the error itself
    conflict = attachments.find_port_conflict(details.get("HostConfig") or {}, services)
    if conflict is None:
        return None
    port, service = conflict
    if details["HostConfig"].get("AutoRemove"):
        # ``docker run --rm`` waits for the removal even if the start fails.
        await call.request_engine("DELETE", f"/containers/{quote(details['Id'])}?v=1")
    name = str(details["Name"]).removeprefix("/")
    raise PortTaken(
        f"{messages.PORT_TAKEN.format(container=name, at=port)}: service {service.name} "
        f"publishes it on {service.publish_address or 'every node'}",
        advice="publish another port, or the same port at an address that the service does not "
        "use; to take the port from the service, run docker service update --publish-rm "
        f"TARGET_PORT {service.name}",
    )


async def connect_container(call: ApiCall) -> ApiResponse | None:
    """``POST /networks/{id}/connect``: attach a container to an overlay network, or pass it on."""
    body = await lenient_body(call)
    config = attachments.get_field(body, "EndpointConfig")
    await require_supported(call.engine, call.version, attachments.connect_features(config))
    record = await _overlay(call, call.params["id"])
    if record is None:
        return None
    _require_attachable(record)
    details = await _inspect(call, body)
    labels = details["Config"].get("Labels") or {}
    name = str(details["Name"]).removeprefix("/")
    if TASK_LABEL in labels:
        raise _task_container_error(name, "--network-add", record.name)
    if record.name in (details["NetworkSettings"].get("Networks") or {}):
        raise NotAllowed(messages.ALREADY_IN_NETWORK.format(container=name, network=record.name))
    attachment = attachments.parse_endpoint_config(record.name, config)
    hostname = str(details["Config"].get("Hostname") or "")
    container = AttachedContainer(
        id=call.backend.attachments().resolve_container_id(labels, details["Id"]),
        node_id=call.backend.local_state().node_id,
        name=name,
        container_id=details["Id"],
        hostname="" if details["Id"].startswith(hostname) else hostname,
        attachments=(Attachment(record.id, attachment.address, attachment.aliases),),
    )
    nameservers = attachments.nameservers(labels)
    async with call.backend.attachments().attaching(container, nameservers) as [endpoint]:
        changed = {
            "Container": details["Id"],
            "EndpointConfig": attachments.with_address(config, endpoint.address),
        }
        await call.request_engine("POST", f"/networks/{endpoint.network}/connect", changed)
    return ApiResponse()


async def disconnect_container(call: ApiCall) -> ApiResponse | None:
    """``POST /networks/{id}/disconnect``: detach a container from an overlay, or pass it on."""
    record = await _overlay(call, call.params["id"])
    if record is None:
        return None
    body = await lenient_body(call)
    try:
        details = await _inspect(call, body)
    except EngineError as exc:
        reference = attachments.get_field(body, "Container")
        is_node = reference == network_shapes.node_endpoint_to_json(record.name)
        if exc.status == 404 and is_node and attachments.get_field(body, "Force"):
            return ApiResponse()  # the node's endpoint is removed with the last container
        raise
    labels = details["Config"].get("Labels") or {}
    if TASK_LABEL in labels:
        if attachments.get_field(body, "Force") and _is_leaving(call, labels):
            return ApiResponse()
        raise _task_container_error(
            str(details["Name"]).removeprefix("/"), "--network-rm", record.name
        )
    network = quote(record.name, safe="")
    changed = attachments.replace_fields(body, Container=details["Id"])
    await call.request_engine("POST", f"/networks/{network}/disconnect", changed)
    await call.backend.attachments().on_disconnect(
        call.backend.attachments().resolve_container_id(labels, details["Id"]), record.id
    )
    return ApiResponse()


def _is_leaving(call: ApiCall, labels: Mapping[str, str]) -> bool:
    """Whether the service of the task container with these labels was removed."""
    view = manager_view(call)
    return view is not None and view.service(labels.get(SERVICE_LABEL, "")) is None


def _task_container_error(name: str, flag: str, network: str) -> NotAllowed:
    return NotAllowed(
        f"container {name} belongs to a task: only its service can change its networks",
        advice=f"swarmlet service update {flag} {network} SERVICE",
    )


def _require_attachable(network: NetworkRecord) -> None:
    if not network.attachable:
        raise NotAllowed(messages.NOT_ATTACHABLE.format(name=network.name))


async def _overlay(call: ApiCall, reference: str) -> NetworkRecord | None:
    """An overlay network, with the name of its local copy; None for a network of the engine."""
    record = await _find_overlay(call, reference)
    if record is not None and await EngineNetworks(call).find_overlay(record.name + BESIDE_SWARM):
        return msgspec.structs.replace(record, name=record.name + BESIDE_SWARM)
    return record


async def _find_overlay(call: ApiCall, reference: str) -> NetworkRecord | None:
    network = await networks.resolve_network(call, reference)
    if isinstance(network, Network):
        return forwarding.network_record(network)
    if call.backend.local_state().state == "inactive" or await _is_local_network(call, reference):
        return None
    # Ask the managers: a worker may lack a new network, or have a copy of a removed one.
    return await call.backend.attachments().find_network(reference)


async def _is_local_network(call: ApiCall, reference: str) -> bool:
    try:
        engine_network = await EngineNetworks(call).find(reference)
    except EngineUnavailable:
        return True  # the engine's error is reported when the request is passed on
    return engine_network is not None and not network_shapes.is_local_overlay(engine_network)


async def _inspect(call: ApiCall, body: Mapping[str, Json]) -> Json:
    """Inspect the container that a request body names. Raises EngineError."""
    reference = str(attachments.get_field(body, "Container") or "")
    if not reference:
        raise InvalidInput("Container: the name of a container is needed")
    response = await call.request_engine("GET", f"/containers/{quote(reference)}/json")
    return msgspec.json.decode(response.body)


async def lenient_body(call: ApiCall) -> dict[str, Json]:
    """The request's JSON object; empty if it is malformed, which the engine then reports."""
    try:
        body = msgspec.json.decode(await call.raw_body())
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return {}
    return body if isinstance(body, dict) else {}
