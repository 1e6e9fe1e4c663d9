"""Containers as far as they concern the cluster: which of its networks they join and leave.

Plain containers are the engine's. One that joins an overlay network gets its address there from the
managers, before the engine hears of it (:mod:`swarmlet.agent.networks.attachments`).
"""

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, urlencode

import msgspec

from swarmlet.api.core import filters, messages, network_shapes
from swarmlet.api.core.versions import require_supported
from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.api.routes import networks, pruning
from swarmlet.api.routes.network_lookup import EngineNetworks
from swarmlet.control import forwarding
from swarmlet.engine.core import attachments
from swarmlet.engine.core.convert import SERVICE_LABEL, TASK_LABEL, task_id_of
from swarmlet.errors import (
    EngineError,
    EngineUnavailable,
    InvalidInput,
    NotAllowed,
    NotASwarmManager,
    NotFound,
    PortTaken,
    SwarmletError,
    Unavailable,
)
from swarmlet.model import label_places
from swarmlet.model.forwarding import Attachment, NetworkRecord
from swarmlet.model.labels import Place
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.objects import AttachedContainer, Network, Task

Json = Any

#: Engines that speak this take several networks with the create, and a MAC address for each.
_BY_NETWORK: Final = (1, 44)


async def list_containers(call: ApiCall) -> ApiResponse | None:
    """``GET /containers/json``: the engine's, unless the cluster knows better.

    The engine takes only a real Swarm's containers for tasks'. And it names its copies of the
    cluster's networks, which are in no list: Compose would make such containers anew each time.
    """
    criteria = filters.parse_filters(call.query.get("filters", ""))
    tasks = filters.parse_flag(criteria, "is-task")
    copies = {copy["Id"]: network_shapes.cluster_network_id(copy) for copy in await _copies(call)}
    if tasks is None and not copies:
        return None
    query = dict(call.query)
    if criteria:
        query["filters"] = _engine_filters(criteria, copies)
    limit = "" if tasks is None else query.pop("limit", "")
    last = int(limit) if limit.isdecimal() else 0  # of those that are left
    if last:
        query["all"] = "1"
    containers = await pruning.list_engine_objects(call, "/containers/json", **query)
    for container in containers:
        for endpoint in _endpoints(container).values():
            endpoint["NetworkID"] = copies.get(endpoint["NetworkID"], endpoint["NetworkID"])
    return ApiResponse(
        [container for container in containers if tasks in {None, bool(task_id_of(container))}][
            : last or None
        ]
    )


async def with_listed_networks(call: ApiCall, container: Json, task: Task | None) -> Json:
    """An inspected container with the identifiers that lists of networks have.

    ``task``: it is that task's, on another node, whose engine's copies nobody knows here.
    """
    endpoints = _endpoints(container)
    if task is not None:
        view = call.backend.view()
        task_networks = (view.network(attachment.network_id) for attachment in task.attachments)
        for network in filter(None, task_networks):
            if network.spec.name in endpoints:
                endpoints[network.spec.name]["NetworkID"] = network.id
    elif endpoints.keys() - NODE_LOCAL:
        copies = {
            copy["Id"]: network_shapes.cluster_network_id(copy) for copy in await _copies(call)
        }
        for endpoint in endpoints.values():
            endpoint["NetworkID"] = copies.get(endpoint["NetworkID"], endpoint["NetworkID"])
    return container


def _endpoints(container: Json) -> Json:
    """The networks of a container as the engine shows it, by name."""
    return (container.get("NetworkSettings") or {}).get("Networks") or {}


def _engine_filters(criteria: filters.Filters, copies: Mapping[str, str]) -> str:
    """Filters of containers as the engine understands them."""
    ids = {original: copy for copy, original in copies.items()}
    rest = {name: values for name, values in criteria.items() if name != "is-task"}
    if "network" in rest:
        rest["network"] = tuple(ids.get(value, value) for value in rest["network"])
    return msgspec.json.encode(rest).decode()


async def _copies(call: ApiCall) -> list[Json]:
    """The engine's copies of the cluster's networks; none while the node is in no cluster."""
    if call.backend.local_state().state == "inactive":
        return []
    return await EngineNetworks(call).list_overlays()


async def create_container(call: ApiCall) -> ApiResponse | None:
    """``POST /containers/create``: the engine's, unless it names a network of the cluster."""
    body = await _body(call)
    engine_version = (await call.engine.versions()).newest
    if reason := attachments.required_features(body, engine_version, call.version):
        raise InvalidInput(reason)
    warnings = attachments.ignored_features(body, engine_version, call.version)
    if isinstance(labels := attachments.get_field(body, "Labels"), dict):
        warnings += label_places.describe(labels, Place.PLAIN_CONTAINER)
    network_names = attachments.requested_networks(body)
    resolved = {
        name: await _overlay(call, name)
        for name in network_names
        if not attachments.is_builtin_mode(name)
    }
    overlays = {name: record for name, record in resolved.items() if record is not None}
    mode = attachments.network_mode(body)
    is_exclusive = mode in {"host", "none"} or mode.startswith("container:")
    if not overlays:
        create_body, extra_endpoints = attachments.before_1_44(body)
        if is_exclusive or create_body == body or engine_version >= _BY_NETWORK:
            return await _create(call, body, {}, warnings) if warnings else None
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
        if engine_version < _BY_NETWORK:
            create_body, _ = attachments.before_1_44(create_body)
        return await _create(call, create_body, extra_endpoints, warnings)


async def _create(
    call: ApiCall, body: Json, extra_endpoints: Mapping[str, Json], warnings: list[str]
) -> ApiResponse:
    """Have the engine create the container, and connect it to further networks.

    Raises EngineError when there is none then.
    """
    answer = await call.request_engine("POST", f"/containers/create?{urlencode(call.query)}", body)
    created = msgspec.json.decode(answer.body)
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
    return ApiResponse(created, answer.status)


async def update_container(call: ApiCall) -> None:
    """``POST /containers/{id}/update``: the engine's, if it knows all that is asked for."""
    await require_supported(
        call.engine, call.version, attachments.update_features(await _body(call))
    )


async def start_container(call: ApiCall) -> ApiResponse | None:
    """``POST /containers/{id}/start`` and ``/restart``: the engine's, unless a service has a port.

    The engine does not see that: a service's ports are rules of the kernel, and no sockets. Refused
    at the start, as the Docker Engine does, since a container that rests keeps nobody from a port.
    """
    services = [service for service in call.backend.publishing_services() if service.ports]
    if not services:
        return None
    try:
        details = await _inspect(call, {"Container": call.params["id"]})
    except (EngineError, NotFound):
        return None  # it will say so itself
    conflict = attachments.find_port_conflict(details.get("HostConfig") or {}, services)
    if conflict is None:
        return None
    port, service = conflict
    if details["HostConfig"].get("AutoRemove"):
        # A client that ran it waits for its removal, also when it did not start.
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
    """``POST /networks/{id}/connect``."""
    body = await _body(call)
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
    async with call.backend.attachments().attaching(container, attachments.nameservers(labels)) as [
        endpoint
    ]:
        changed = {
            "Container": details["Id"],
            "EndpointConfig": attachments.with_address(config, endpoint.address),
        }
        await call.request_engine("POST", f"/networks/{endpoint.network}/connect", changed)
    return ApiResponse()


async def disconnect_container(call: ApiCall) -> ApiResponse | None:
    """``POST /networks/{id}/disconnect``."""
    record = await _overlay(call, call.params["id"])
    if record is None:
        return None
    body = await _body(call)
    try:
        details = await _inspect(call, body)
    except EngineError as exc:
        own_place = attachments.get_field(
            body, "Container"
        ) == network_shapes.node_endpoint_to_json(record.name)
        if exc.status == 404 and own_place and attachments.get_field(body, "Force"):
            return ApiResponse()  # it goes with the last container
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
    """Whether a task's service was removed: then it leaves its networks as soon as it stops."""
    try:
        return call.backend.view().service(labels.get(SERVICE_LABEL, "")) is None
    except (NotASwarmManager, Unavailable):
        return False


def _task_container_error(name: str, flag: str, network: str) -> NotAllowed:
    return NotAllowed(
        f"container {name} belongs to a task: only its service can change its networks",
        advice=f"swarmlet service update {flag} {network} SERVICE",
    )


def _require_attachable(network: NetworkRecord) -> None:
    if not network.attachable:
        raise NotAllowed(messages.NOT_ATTACHABLE.format(name=network.name))


async def _overlay(call: ApiCall, reference: str) -> NetworkRecord | None:
    """The network of the cluster that a user means; None for one of the engine's."""
    network = await networks.resolve_network(call, reference)
    if isinstance(network, Network):
        return forwarding.network_record(network)
    if call.backend.local_state().state == "inactive" or await _is_of_engine(call, reference):
        return None
    # On a worker, which may not have heard of it yet. A copy may be of one that is gone.
    return await call.backend.attachments().find_network(reference)


async def _is_of_engine(call: ApiCall, reference: str) -> bool:
    try:
        engine_network = await EngineNetworks(call).find(reference)
    except EngineUnavailable:
        return True  # it will say so itself
    return engine_network is not None and not network_shapes.is_local_overlay(engine_network)


async def _inspect(call: ApiCall, body: Mapping[str, Json]) -> Json:
    """The container that a body names, as the engine shows it. Raises EngineError."""
    reference = str(attachments.get_field(body, "Container") or "")
    if not reference:
        raise InvalidInput("Container: the name of a container is needed")
    answer = await call.request_engine("GET", f"/containers/{quote(reference)}/json")
    return msgspec.json.decode(answer.body)


async def _body(call: ApiCall) -> dict[str, Json]:
    """The body as it came; what is wrong with one that is no object, the engine says."""
    try:
        body = msgspec.json.decode(await call.raw_body())
        msgspec.json.encode(body)  # halves of characters, which JSON's escapes can spell
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return {}
    return body if isinstance(body, dict) else {}
