"""Remembers what registries have just sent, since Docker Hub counts each manifest as a pull.

One deployment reads an image's manifest for its platform, for its volumes and for the store's copy.
"""

from typing import Final, NamedTuple

import trio

#: Seconds for which a manifest is kept, and so for which a withdrawn login can still read it.
KEPT_FOR: Final = 120.0

#: The most manifests that are kept, and the size of the largest.
MOST_MANIFESTS: Final = 64
LARGEST: Final = 64 << 10


class ManifestRequest(NamedTuple):
    """The login is part of it, or one stack could read what another's login has fetched."""

    repository_url: str
    digest: str
    login: str


class RecentManifests:
    def __init__(self) -> None:
        self._kept: dict[ManifestRequest, tuple[float, bytes]] = {}

    def get(self, request: ManifestRequest) -> bytes | None:
        now = trio.current_time()
        self._kept = {key: kept for key, kept in self._kept.items() if now - kept[0] < KEPT_FOR}
        return self._kept[request][1] if request in self._kept else None

    def put(self, request: ManifestRequest, manifest: bytes) -> None:
        if len(manifest) <= LARGEST and len(self._kept) < MOST_MANIFESTS:
            self._kept[request] = trio.current_time(), manifest
