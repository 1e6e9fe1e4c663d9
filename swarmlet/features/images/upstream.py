"""Copies an image from a public registry into the store, in threads that wait for the event loop.

This client never logs in, so the cache holds only images that anybody may pull.
"""

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from functools import cache
from typing import Any, Final
from urllib.parse import urlencode, urlsplit
from urllib.request import parse_http_list, parse_keqv_list

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.errors import NotFound, Unavailable
from swarmlet.features import http_client
from swarmlet.features.images.blobs import CHUNK, BlobWriter, DigestMismatch
from swarmlet.features.images.messages import CommitImage
from swarmlet.features.images.store import ImageStore, describe_image, in_parallel
from swarmlet.model.constraints import normalize_architecture
from swarmlet.model.images import manifests
from swarmlet.model.images.store import HUB, INDEX_TYPES, MAX_MANIFEST_BYTES, ImageReference
from swarmlet.rpc.channel import ConnectionLost

#: Download attempts for one blob.
TRIES: Final = 3

_ACCEPT: Final = ", ".join((*INDEX_TYPES, *manifests.MANIFEST_TYPES))


class _Token(msgspec.Struct):
    token: str = ""
    access_token: str = ""


def _challenge_parameters(challenge: str) -> dict[str, str]:
    """The parameters behind the scheme of a ``WWW-Authenticate`` header (RFC 9110, 11.6.1)."""
    items = parse_http_list(challenge.partition(" ")[2])
    return parse_keqv_list([item for item in items if "=" in item[:-1]])  # it needs a value


def _scheme(url: str) -> str:
    with suppress(ValueError):
        return urlsplit(url).scheme
    return ""


class UpstreamImage:
    """An image in an upstream registry, pinned by its digest.

    ``on_loop`` runs an async function with its arguments on the event loop, and waits for it.
    """

    def __init__(
        self, store: ImageStore, url: str, reference: ImageReference, on_loop: Callable[..., Any]
    ) -> None:
        path = reference.name.removeprefix(f"{reference.registry}/")
        if reference.registry == HUB and "/" not in path:
            path = f"library/{path}"
        self._store = store
        self._reference = reference
        self._url = f"{url}/v2/{path}"
        self._scope = f"repository:{path}:pull"
        self._token = ""
        self._on_loop = on_loop

    def mirror(self, architectures: Collection[str]) -> None:
        """Download the image for these architectures into the store. Raises SwarmletError."""
        reference = self._reference
        read = cache(self._read)
        root = manifests.Descriptor(reference.digest, len(read(reference.digest)))
        image = describe_image(
            reference.repository,
            root,
            read,
            lambda p: p.os == "linux" and normalize_architecture(p.architecture) in architectures,
            lambda digest: read(digest, "blobs"),
        )
        with self._store.blobs.lease(reference.repository, *image.blobs):
            in_parallel(lambda digest: self._fetch(digest, image.blobs[digest]), image.blobs)
        image = replace(image, cached=True, tags=self._on_loop(self._confirmed_tags))
        self._store.hold(image, CommitImage(image))

    def _read(self, digest: str, kind: str = "manifests") -> bytes:
        data: bytes = self._on_loop(self._get, f"{kind}/{digest}")
        if manifests.digest_of(data) != digest:
            raise DigestMismatch(f"{self._url} sent other bytes for {digest}")
        with self._store.blobs.lease(self._reference.repository, digest):
            self._store.blobs.put(digest, data)
        return data

    def _fetch(self, digest: str, size: int) -> None:
        with suppress(NotFound, Unavailable):  # another image of the store may have this layer
            self._store.fetch(digest, sync=True)
        for _ in range(TRIES - 1):
            with suppress(ConnectionLost):
                return self._download(digest, size)
        return self._download(digest, size)

    def _download(self, digest: str, size: int) -> None:
        with self._store.blobs.writer(digest, sync=True) as writer:
            if writer is None:
                return
            self._store.blobs.require_space(size - writer.size)
            if writer.size < size:
                self._on_loop(self._receive, digest, size, writer)
            writer.verify(digest)

    # --- on the event loop ----------------------------------------------------------------------

    async def _receive(self, digest: str, size: int, writer: BlobWriter) -> None:
        disk = trio.CapacityLimiter(1)  # not the default limiter, which Raft needs
        async with self._open(f"blobs/{digest}", offset=writer.size) as response:
            position, has_ended = writer.size if response.status == 206 else 0, False
            while writer.size < size:
                if has_ended or self._store.transfers.closed.is_set():
                    raise ConnectionLost(f"{self._url}: the transfer of {digest} broke off")
                has_ended = await response.read_body(CHUNK)
                data = bytes(response.body[writer.size - position :])
                await trio.to_thread.run_sync(writer.write, data, limiter=disk)
                position += len(response.body)
                response.body.clear()

    async def _get(self, path: str) -> bytes:
        async with self._open(path) as response:
            await response.read_body(MAX_MANIFEST_BYTES)
        return bytes(response.body[:MAX_MANIFEST_BYTES])

    async def _confirmed_tags(self) -> tuple[str, ...]:
        """The image reference's tag, if the registry resolves it to the reference's digest."""
        if tag := self._reference.tag:
            with suppress(ConnectionLost):
                async with self._open(f"manifests/{tag}", method="HEAD") as response:
                    if response.headers.get("docker-content-digest") == self._reference.digest:
                        return (tag,)
        return ()

    @asynccontextmanager
    async def _open(
        self, path: str, *, method: str = "GET", offset: int = 0
    ) -> AsyncIterator[http_client.Response]:
        """Yield a successful response, after getting a token if needed. Raises ConnectionLost."""
        headers = {"Accept": _ACCEPT} | ({"Range": f"bytes={offset}-"} if offset else {})
        for may_ask_for_token in (True, False):
            headers |= {"Authorization": f"Bearer {self._token}"} if self._token else {}
            async with http_client.request(
                method, f"{self._url}/{path}", peer=self._url, headers=headers, public=True
            ) as response:
                if response.status < 300:
                    yield response
                    return
            challenge = response.headers.get("www-authenticate", "")
            wants_token = response.status == 401 and challenge.lower().startswith("bearer ")
            if not (wants_token and may_ask_for_token):
                raise ConnectionLost(f"{self._url} answers HTTP {response.status}")
            await self._get_token(_challenge_parameters(challenge))

    async def _get_token(self, challenge: dict[str, str]) -> None:
        realm, peer = challenge.get("realm", ""), f"the token service of {self._url}"
        if _scheme(realm) not in {"https", _scheme(self._url)}:
            raise ConnectionLost(f"{self._url} names no usable token service: {realm[:80]!r}")
        query = urlencode({"service": challenge.get("service", ""), "scope": self._scope})
        url = f"{realm}{'&' if '?' in realm else '?'}{query}"
        async with http_client.request("GET", url, peer=peer, public=True) as response:
            await response.read_body(MAX_MANIFEST_BYTES)
        try:
            answer = msgspec.json.decode(response.body, type=_Token)
        except (ValueError, RecursionError):
            answer = _Token()
        if not (token := answer.token or answer.access_token):
            raise ConnectionLost(f"{peer} sends no token (HTTP {response.status})")
        self._token = token
