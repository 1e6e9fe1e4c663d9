"""The networks of the local engine, as far as the cluster's part of the API must know them."""

from typing import Final
from urllib.parse import quote

import msgspec

from swarmlet.api import network_shapes as shapes
from swarmlet.api.calls import ApiCall
from swarmlet.errors import EngineError, InvalidInput

Json = shapes.Json

_COPIES: Final = {"label": [shapes.COPY_LABEL]}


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
            c for c in copies if reference in {shapes.cluster_network_id(c), c["Name"], c["Id"]}
        ]
        matches = exact or [
            c for c in copies if reference and shapes.cluster_network_id(c).startswith(reference)
        ]
        if len(matches) > 1:
            raise InvalidInput(f"network {reference} is ambiguous ({len(matches)} matches found)")
        return matches[0] if matches else None

    async def _get(self, path: str, filter_json: str = "") -> bytes:
        query = f"?filters={quote(filter_json)}" if filter_json else ""
        target = await self._call.engine_path(f"/networks{path}{query}")
        return (await self._call.engine.get(target)).body
