"""Copies an image from a public registry into the store. All calls block.

This client never logs in, so the cache holds only images that anybody may pull.
"""

import http.client
import re
import urllib.request
from collections.abc import Collection
from contextlib import suppress
from functools import cache
from typing import Final
from urllib.error import HTTPError
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from swarmlet.errors import NotFound, Unavailable
from swarmlet.features.images.blobs import CHUNK, DigestMismatch
from swarmlet.features.images.messages import CommitImage
from swarmlet.features.images.store import ImageStore, describe_image, in_parallel
from swarmlet.model import manifests
from swarmlet.model.constraints import normalize_architecture
from swarmlet.model.images import HUB, INDEX_TYPES, MAX_MANIFEST_BYTES, ImageReference

#: A registry's idle timeout in seconds, and the download attempts for one blob.
IDLE_TIMEOUT: Final = 20.0
TRIES: Final = 3

_ACCEPT: Final = ", ".join((*INDEX_TYPES, *manifests.MANIFEST_TYPES))
_TRANSFER_ERRORS: Final = (OSError, http.client.HTTPException, ValueError)


class _Token(msgspec.Struct):
    token: str = ""
    access_token: str = ""


#: Built at import: msgspec can crash if two threads are the first to use a type.
_TOKEN_DECODER: Final = msgspec.json.Decoder(_Token)


class UpstreamImage:
    """An image in an upstream registry, pinned by its digest."""

    def __init__(self, store: ImageStore, url: str, reference: ImageReference) -> None:
        path = reference.name.removeprefix(f"{reference.registry}/")
        if reference.registry == HUB and "/" not in path:
            path = f"library/{path}"
        self._store = store
        self._reference = reference
        self._url = f"{url}/v2/{path}"
        self._scope = f"repository:{path}:pull"
        self._token = ""

    def mirror(self, architectures: Collection[str]) -> None:
        """Download the image for these architectures into the store. Raises SwarmletError."""
        reference = self._reference
        read = cache(self._read)
        try:
            root = manifests.Descriptor(reference.digest, len(read(reference.digest)))
            image = describe_image(
                reference.repository,
                root,
                read,
                lambda p: (
                    p.os == "linux" and normalize_architecture(p.architecture) in architectures
                ),
                lambda digest: read(digest, "blobs"),
            )
            with self._store.blobs.lease(reference.repository, *image.blobs):
                in_parallel(lambda digest: self._fetch(digest, image.blobs[digest]), image.blobs)
        except _TRANSFER_ERRORS as exc:
            raise Unavailable(f"{self._url}: {exc}") from exc
        image = replace(image, cached=True, tags=self._confirmed_tags())
        self._store.hold(image, CommitImage(image))

    def _confirmed_tags(self) -> tuple[str, ...]:
        """The image reference's tag, if the registry resolves it to the reference's digest."""
        if tag := self._reference.tag:
            with (
                suppress(*_TRANSFER_ERRORS),
                self._open(f"manifests/{tag}", method="HEAD") as response,
            ):
                if response.headers["Docker-Content-Digest"] == self._reference.digest:
                    return (tag,)
        return ()

    def _read(self, digest: str, kind: str = "manifests") -> bytes:
        with self._open(f"{kind}/{digest}") as response:
            data = response.read(MAX_MANIFEST_BYTES)
        if manifests.digest_of(data) != digest:
            raise DigestMismatch(f"{self._url} sent other bytes for {digest}")
        with self._store.blobs.lease(self._reference.repository, digest):
            self._store.blobs.put(digest, data)
        return data

    def _fetch(self, digest: str, size: int) -> None:
        with suppress(NotFound, Unavailable):  # another image of the store may have this layer
            self._store.fetch(digest, sync=True)
        for _ in range(TRIES - 1):
            with suppress(*_TRANSFER_ERRORS):
                return self._download(digest, size)
        return self._download(digest, size)

    def _download(self, digest: str, size: int) -> None:
        with self._store.blobs.writer(digest, sync=True) as writer:
            if writer is None:
                return
            self._store.blobs.require_space(size - writer.size)
            if writer.size < size:
                with self._open(f"blobs/{digest}", offset=writer.size) as response:
                    position = writer.size if response.status == 206 else 0
                    while writer.size < size:
                        data = response.read(CHUNK)
                        if not data or self._store.transfers.closed.is_set():
                            raise ConnectionError(f"the transfer of {digest} broke off")
                        writer.write(data[writer.size - position :])
                        position += len(data)
            writer.verify(digest)

    def _open(self, path: str, *, method: str = "GET", offset: int = 0) -> http.client.HTTPResponse:
        headers = {"Accept": _ACCEPT} | ({"Range": f"bytes={offset}-"} if offset else {})
        try:
            return _request(method, f"{self._url}/{path}", headers, self._token)
        except HTTPError as refusal:
            challenge = refusal.headers.get("WWW-Authenticate", "")
            if refusal.code != 401 or not challenge.lower().startswith("bearer "):
                raise
        self._token = self._anonymous_token(dict(re.findall(r'(\w+)="([^"]*)"', challenge)))
        return _request(method, f"{self._url}/{path}", headers, self._token)

    def _anonymous_token(self, challenge: dict[str, str]) -> str:
        realm = challenge.get("realm", "")
        if not realm.startswith(("https://", self._url.partition("//")[0])):
            raise ValueError(f"the registry names no usable token service: {realm[:80]!r}")
        query = urlencode({"service": challenge.get("service", ""), "scope": self._scope})
        with _request("GET", f"{realm}{'&' if '?' in realm else '?'}{query}", {}, "") as response:
            answer = _TOKEN_DECODER.decode(response.read(MAX_MANIFEST_BYTES))
        return answer.token or answer.access_token


def _request(
    method: str, url: str, headers: dict[str, str], token: str
) -> http.client.HTTPResponse:
    headers = headers | {"User-Agent": "swarmlet"}
    request = urllib.request.Request(url, headers=headers, method=method)  # noqa: S310 - HTTP only
    if token:  # registries redirect to storage services, which refuse it
        request.add_unredirected_header("Authorization", f"Bearer {token}")
    try:
        response: http.client.HTTPResponse = urllib.request.urlopen(request, timeout=IDLE_TIMEOUT)  # noqa: S310
    except HTTPError as refusal:
        refusal.close()
        raise
    return response
