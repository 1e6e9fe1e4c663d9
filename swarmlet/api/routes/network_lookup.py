"""Finds the networks that a request names: the cluster's, and those of the local engine.

Clients send names and identifiers mixed; stored as they came, the same service sent again under the
other spelling would have all its tasks replaced.

They name them in two places: beside the template, as Docker once did, or within it. What came
beside it is shown in both, because the newest clients know only the template. A client that sends
back what it read may have changed one of the two: that one counts.
"""

from typing import Final
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from swarmlet.api.core import messages, network_shapes
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.errors import EngineError, EngineUnavailable, InvalidInput, NotAllowed, NotFound
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.problems import raise_problems
from swarmlet.model.specs import NetworkAttachment, ServiceSpec
from swarmlet.model.validate.endpoint import node_local_problems
from swarmlet.state.lookup import find_network
from swarmlet.state.store import StoreView

Json = network_shapes.Json


# --- networks of a service ----------------------------------------------------------------------

NetworkAttachments = tuple[NetworkAttachment, ...]


class _Template(msgspec.Struct, frozen=True, rename="pascal"):
    networks: NetworkAttachments | None = None


class RequestedNetworks(msgspec.Struct, frozen=True, rename="pascal"):
    """The networks of a request, by place; None where it says nothing, () where it wants none."""

    networks: NetworkAttachments | None = None
    task_template: _Template = _Template()


def with_changed_networks(
    spec: ServiceSpec, resolved: RequestedNetworks, stored: ServiceSpec, view: StoreView
) -> ServiceSpec:
    """The spec with its networks in the place where the client changed them, if it names both.

    Where it changed both, they stay as they came, and those of the template count.
    """
    if resolved.networks is None or resolved.task_template.networks is None:
        return spec
    service_networks, within = (
        _resolve_targets(view, resolved.networks),
        _resolve_targets(view, resolved.task_template.networks),
    )
    service_changed, changed = (
        service_networks != _resolve_targets(view, stored.networks),
        within != _resolve_targets(view, stored.effective_networks),
    )
    if service_networks == within or (service_changed and not changed):
        return replace(spec, task_template=replace(spec.task_template, networks=()))
    return replace(spec, networks=()) if changed and not service_changed else spec


def _resolve_targets(view: StoreView, attachments: NetworkAttachments) -> NetworkAttachments:
    """Attachments with identifiers, as far as their networks are the cluster's."""
    pairs = ((attachment, find_network(view, attachment.target)) for attachment in attachments)
    return tuple(
        replace(attachment, target=network.id) if network else attachment
        for attachment, network in pairs
    )


async def with_network_ids(call: ApiCall, spec: ServiceSpec) -> ServiceSpec:
    """The spec with its networks named by identifier, where the client put them.

    The nodes' own keep their names. Raises NotFound, NotAllowed, InvalidInput.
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
    raise_problems(list(node_local_problems(spec)))
    return spec


async def _id_of(call: ApiCall, reference: str) -> str:
    if reference in NODE_LOCAL:
        return reference
    view = await fresh_view(call)
    network = find_network(view, reference)
    if network is not None:
        return network.id
    try:
        engine_network = await EngineNetworks(call).find(reference)
    except EngineUnavailable:
        engine_network = None
    if engine_network is not None and engine_network["Name"] in NODE_LOCAL:
        return str(engine_network["Name"])  # some clients send this engine's identifier of it
    if engine_network is not None and not network_shapes.is_local_overlay(engine_network):
        raise NotAllowed(messages.NOT_FOR_SERVICES.format(name=engine_network["Name"]))
    raise NotFound(
        f"network {reference} not found",
        advice=f"swarmlet network ls lists the networks; swarmlet network create {reference} "
        "creates this one",
    )


# --- networks of the engine ---------------------------------------------------------------------

_COPIES: Final = {"label": [network_shapes.COPY_LABEL]}


class EngineNetworks:
    """Questions to the engine, in the client's version. May raise EngineUnavailable."""

    def __init__(self, call: ApiCall) -> None:
        self._call = call

    async def list_networks(self, filter_json: str) -> list[Json]:
        """The networks that match a client's ``filters``, copies included."""
        return msgspec.json.decode(await self._get("", filter_json), type=list[Json])

    async def list_overlays(self) -> list[Json]:
        """The overlays that this engine knows."""
        return await self.list_networks(msgspec.json.encode(_COPIES).decode())

    async def find(self, reference: str) -> Json | None:
        """The network that the engine finds by identifier, name or the start of an identifier."""
        try:
            raw = await self._get("/" + quote(reference, safe=""))
        except EngineError as exc:
            if exc.status < 500:
                return None
            raise
        return msgspec.json.decode(raw, type=Json)

    async def find_overlay(self, reference: str) -> Json | None:
        """The overlay that a worker's user means: by its identifier in the cluster, or its name."""
        copies = await self.list_overlays()
        exact = [
            c
            for c in copies
            if reference in {network_shapes.cluster_network_id(c), c["Name"], c["Id"]}
        ]
        matches = exact or [
            c
            for c in copies
            if reference and network_shapes.cluster_network_id(c).startswith(reference)
        ]
        if len(matches) > 1:
            raise InvalidInput(f"network {reference} is ambiguous ({len(matches)} matches found)")
        return matches[0] if matches else None

    async def _get(self, path: str, filter_json: str = "") -> bytes:
        query = f"?filters={quote(filter_json)}" if filter_json else ""
        target = await self._call.engine_path(f"/networks{path}{query}")
        return (await self._call.engine.get(target)).body
