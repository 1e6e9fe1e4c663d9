"""Resolves the networks that a request names, in the cluster and in the local engine.

Services store network IDs, so that sending a name in place of an ID replaces no tasks. A spec has
two network lists: the old top-level one and the task template's. Responses show the old list in
both places; if a client sends both back, the list that it changed wins.
"""

import shlex
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from swarmlet.api.core import messages, network_shapes
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.errors import (
    About,
    EngineError,
    EngineUnavailable,
    InvalidInput,
    NotAllowed,
    NotFound,
)
from swarmlet.model.access.grants import NETWORK
from swarmlet.model.field_errors import raise_problems
from swarmlet.model.json_types import JsonObject
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.specs import NetworkAttachment, ServiceSpec
from swarmlet.model.validate import endpoint
from swarmlet.state import lookup
from swarmlet.state.store import StoreView

NetworkAttachments = tuple[NetworkAttachment, ...]


class _Template(msgspec.Struct, frozen=True, rename="pascal"):
    networks: NetworkAttachments | None = None


class _RequestedNetworks(msgspec.Struct, frozen=True, rename="pascal"):
    """The two network lists of a service request: None if absent, () if empty."""

    networks: NetworkAttachments | None = None
    task_template: _Template = _Template()


async def with_changed_networks(
    call: ApiCall, spec: ServiceSpec, stored: ServiceSpec
) -> ServiceSpec:
    """The spec with only the network list that the client changed, if it sent both lists.

    If it changed both, both stay and the task template's list applies.
    """
    requested, view = await call.body(_RequestedNetworks), call.backend.view()
    if requested.networks is None or requested.task_template.networks is None:
        return spec
    service_networks = _resolve_targets(view, requested.networks)
    task_networks = _resolve_targets(view, requested.task_template.networks)
    service_changed = service_networks != _resolve_targets(view, stored.networks)
    task_changed = task_networks != _resolve_targets(view, stored.effective_networks)
    if service_networks == task_networks or (service_changed and not task_changed):
        return replace(spec, task_template=replace(spec.task_template, networks=()))
    return replace(spec, networks=()) if task_changed and not service_changed else spec


def _resolve_targets(view: StoreView, attachments: NetworkAttachments) -> NetworkAttachments:
    """Replace the names of cluster networks by their IDs in a service's network attachments."""
    pairs = (
        (attachment, lookup.find_network(view, attachment.target)) for attachment in attachments
    )
    return tuple(
        replace(attachment, target=network.id) if network else attachment
        for attachment, network in pairs
    )


async def with_network_ids(call: ApiCall, spec: ServiceSpec) -> ServiceSpec:
    """The spec with network names replaced by IDs, except for node-local networks.

    Raises NotFound, NotAllowed, InvalidInput.
    """
    if not spec.effective_networks:
        return spec
    resolved = tuple(
        [replace(a, target=await _id_of(call, a.target)) for a in spec.effective_networks]
    )
    template = spec.task_template
    if template.networks:
        spec = replace(spec, task_template=replace(template, networks=resolved))
    else:
        spec = replace(spec, networks=resolved)
    raise_problems(list(endpoint.node_local_problems(spec)))
    return spec


async def _id_of(call: ApiCall, reference: str) -> str:
    if reference in NODE_LOCAL:
        return reference
    view = await fresh_view(call)
    network = lookup.find_network(view, reference)
    if network is not None:
        return network.id
    if not call.caller.is_admin:
        raise unknown_network(call, reference)
    engine_network = await find_in_engine(call, reference)
    if engine_network is not None and engine_network["Name"] in NODE_LOCAL:
        return str(engine_network["Name"])  # some clients send its ID in this engine
    if engine_network is not None and not network_shapes.is_local_overlay(engine_network):
        raise NotAllowed(messages.NOT_FOR_SERVICES.format(name=engine_network["Name"]))
    raise NotFound(
        f"network {reference} not found",
        advice=f"swarmlet network ls lists the networks; swarmlet network create {reference} "
        "creates this one",
        about=About("network", (reference,)),
    )


async def find_in_engine(call: ApiCall, reference: str) -> JsonObject | None:
    """A network of the engine; None also while it is down, which a request to it then reports."""
    try:
        return await EngineNetworks(call).find(reference)
    except EngineUnavailable:
        return None


def unknown_network(call: ApiCall, reference: str) -> NotFound:
    """The error for a network that a limited client does not see, whether or not it exists."""
    stack = shlex.quote(call.caller.stacks[0]) if len(call.caller.stacks) == 1 else "STACK"
    return NotFound(
        f"network {reference} not found in {call.caller.describe_stacks()} (an admin can allow a "
        f"shared network: swarmlet grant add {stack} {NETWORK.option(reference)})",
        about=About("network", (reference,)),
    )


_COPIES: Final = {"label": [NETWORK_LABEL]}


def _is_of_docker_swarm(network: JsonObject) -> bool:
    """Whether a network belongs to a Docker Swarm that the engine has yet to leave."""
    return bool(network.get("Scope") == "swarm")


class EngineNetworks:
    """Reads the local engine's networks, in the client's API version. Raises EngineUnavailable."""

    def __init__(self, call: ApiCall) -> None:
        self._call = call

    async def list_networks(self, filter_json: str) -> list[JsonObject]:
        listed = msgspec.json.decode(await self._get("", filter_json), type=list[JsonObject])
        return [network for network in listed if not _is_of_docker_swarm(network)]

    async def list_overlays(self) -> list[JsonObject]:
        return await self.list_networks(msgspec.json.encode(_COPIES).decode())

    async def find(self, reference: str) -> JsonObject | None:
        try:
            raw = await self._get("/" + quote(reference, safe=""))
        except EngineError as exc:
            if exc.status < 500:
                return None
            raise
        network = msgspec.json.decode(raw, type=JsonObject)
        return None if _is_of_docker_swarm(network) else network

    async def find_overlay(self, reference: str) -> JsonObject | None:
        """The local copy of an overlay network, by name, ID or cluster ID prefix. For workers."""
        copies = [(network_shapes.cluster_network_id(c), c) for c in await self.list_overlays()]
        exact = [c for ident, c in copies if reference in {ident, c["Name"], c["Id"]}]
        matches = exact or [c for ident, c in copies if reference and ident.startswith(reference)]
        if len(matches) > 1:
            raise InvalidInput(f"network {reference} is ambiguous ({len(matches)} matches found)")
        return matches[0] if matches else None

    async def _get(self, path: str, filter_json: str = "") -> bytes:
        query = f"?filters={quote(filter_json)}" if filter_json else ""
        target = await self._call.engine_path(f"/networks{path}{query}")
        return (await self._call.engine.get(target)).body
