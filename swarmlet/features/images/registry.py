"""The image store's HTTP API: the OCI distribution specification, with a thread per connection.

One extension lets any client resume an upload: a blob's digest names an upload that always exists.
A status request for it waits for other writers, and returns 201 if the blob is then complete.
Another is the parameter ``stack`` of a manifest's upload, for an image that a stack has built.
"""

import hmac
import re
import secrets
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from typing import Final
from urllib.parse import parse_qsl, unquote, urlencode

import msgspec

from swarmlet.errors import InvalidInput, NotFound, SwarmletError, Unavailable
from swarmlet.features.images import messages
from swarmlet.features.images.blobs import CHUNK, BlobWriter, DigestMismatch
from swarmlet.features.images.messages import READ
from swarmlet.features.images.store import ImageStore
from swarmlet.model.images import manifests
from swarmlet.model.images.manifests import Descriptor, Manifest
from swarmlet.model.images.store import (
    DIGEST,
    MAX_MANIFEST_BYTES,
    MAX_NAME,
    OCI_INDEX,
    TAG,
    is_repository,
)
from swarmlet.model.objects import StoredImage
from swarmlet.runtime.request_body import read_body

#: In seconds: a client's idle timeout, and how long the body of a refused request is drained.
IDLE_TIMEOUT: Final = 60.0
LINGER: Final = 2.0

#: A layer of at least this size is evicted once the engine has read it, unless this node is a
#: holder. The file then seldom reaches the disk, and its page cache serves the next layer.
EVICT_FROM: Final = 16 << 20

_PATH: Final = re.compile(r"/v2/(.+)/(blobs/uploads|blobs|manifests|tags|referrers)/([^/]*)")
_UPLOAD: Final = re.compile(r"[0-9a-f]{32}")
_NUMBER: Final = re.compile(r"[0-9]{1,19}")
_RANGE: Final = re.compile(r"(?:bytes[= ])?([0-9]{0,19})-([0-9]{0,19})")
_TLS_HANDSHAKE: Final = b"\x16"

#: The specification's codes for our errors. Engines do not retry what is DENIED.
_CODES: Final = {
    "digest-invalid": "DIGEST_INVALID",
    "manifest-invalid": "MANIFEST_INVALID",
    "manifest-blob-unknown": "MANIFEST_BLOB_UNKNOWN",
    "invalid": "UNSUPPORTED",
}
_NOT_FOUND_CODES: Final = {
    "blobs": "BLOB_UNKNOWN",
    "blobs/uploads": "BLOB_UPLOAD_UNKNOWN",
    "manifests": "MANIFEST_UNKNOWN",
}


class _RegistryError(Exception):
    def __init__(self, status: int, code: str, message: str) -> None:
        self.status, self.code, self.message = status, code, message


#: Gets an action such as ``image.store``, and the name of a repository or an image; for
#: :data:`.messages.READ`, a digest.
ImageCallback = Callable[[str, str], None]


def serve_registry(
    store: ImageStore,
    authorization: str,
    on_login: Callable[[], None],
    require: ImageCallback,
    record: ImageCallback,
    sock: socket.socket,
) -> None:
    """Serve one connection. Each request needs this ``Authorization`` header, unless it is "".

    ``require`` raises a SwarmletError for a forbidden action; ``record`` is called for each change.
    """
    with suppress(OSError):
        sock.settimeout(IDLE_TIMEOUT)
        if sock.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE:  # engines try HTTPS first
            sock.recv(CHUNK)
            sock.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
        else:
            _RegistryHandler(store, authorization, on_login, sock, (require, record))


class _RegistryHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def __init__(
        self,
        store: ImageStore,
        login: str,
        on_login: Callable[[], None],
        sock: socket.socket,
        callbacks: tuple[ImageCallback, ImageCallback],
    ) -> None:
        self._require, self._record = callbacks
        self._store, self._blobs = store, store.blobs
        self._authorization = login.encode()
        self._on_login = on_login
        self._may_push = self._has_body = self._has_replied = False
        self._repository = self._kind = ""
        self._query: dict[str, str] = {}
        super().__init__(sock, ("", 0), None)  # type: ignore[arg-type]  # the server is not used

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base's name
        """Log nothing: errors are sent to the client."""

    def _handle(self) -> None:
        self._has_replied = False
        self._has_body = (
            "Transfer-Encoding" in self.headers or self.headers.get("Content-Length", "0") != "0"
        )
        try:
            self._authenticate()
            self._route()
        except _RegistryError as exc:
            self._refuse(exc.status, exc.code, exc.message)
        except NotFound as exc:
            self._refuse(404, _NOT_FOUND_CODES.get(self._kind, "NAME_UNKNOWN"), exc.message)
        except SwarmletError as exc:
            code = _CODES.get(exc.code, "DENIED" if exc.http_status < 500 else "UNAVAILABLE")
            self._refuse(exc.http_status, code, exc.message, exc.advice)
        except OSError as exc:
            self._refuse(500, "UNKNOWN", str(exc))
        if self._has_body:  # a close with unread bytes would destroy the reply
            deadline = self._blobs.clock() + LINGER
            self.connection.settimeout(LINGER)
            while self.connection.recv(CHUNK) and self._blobs.clock() < deadline:
                pass

    do_GET = do_HEAD = do_POST = do_PATCH = do_PUT = do_DELETE = _handle  # noqa: N815

    def _authenticate(self) -> None:
        header = self.headers.get("Authorization", "").encode()
        if self._authorization and not hmac.compare_digest(header, self._authorization):
            raise _RegistryError(
                401, "UNAUTHORIZED", "a login is needed: sudo swarmlet image login"
            )
        self._on_login()

    def _route(self) -> None:
        path, _, query = self.path.partition("?")
        method = "GET" if self.command == "HEAD" else self.command
        if path in {"/v2", "/v2/"}:
            self._reply_json({})
            return
        if (match := _PATH.fullmatch(unquote(path))) is None:
            raise _RegistryError(404, "UNSUPPORTED", "no such route")
        self._repository, self._kind, reference = match.groups()
        self._query = dict(parse_qsl(query))
        if not is_repository(self._repository):
            message = f"a name has up to {MAX_NAME} of a-z and 0-9, with . _ - / between them"
            raise _RegistryError(400, "NAME_INVALID", message)
        is_removal = (method, self._kind) == ("DELETE", "manifests")
        self._require("image.remove" if is_removal else "image.store", self._repository)
        handler = {
            "GET blobs": self._get_blob,
            "POST blobs/uploads": self._start_upload,
            "GET blobs/uploads": self._upload,
            "PATCH blobs/uploads": self._upload,
            "PUT blobs/uploads": self._upload,
            "DELETE blobs/uploads": self._cancel_upload,
            "GET manifests": self._get_manifest,
            "PUT manifests": self._put_manifest,
            "DELETE manifests": self._delete_manifest,
            "GET tags": self._list_tags,
            "GET referrers": self._list_referrers,
        }.get(f"{method} {self._kind}")
        if handler is None:
            raise _RegistryError(405, "UNSUPPORTED", f"{self._kind} do not support {method}")
        if (method != "GET" or self._kind == "blobs/uploads") and not self._may_push:
            self._store.call_catalog(messages.CheckPush())
            self._may_push = True
        handler(reference)

    # --- blobs ----------------------------------------------------------------------------------

    def _get_blob(self, digest: str) -> None:
        self._require(READ, digest)
        headers = {
            "Docker-Content-Digest": _digest(digest),
            "Content-Type": "application/octet-stream",
            "Accept-Ranges": "bytes",
        }
        if self.command == "HEAD":
            self._reply(200, headers, length=self._lease_blob(digest))
            return
        size = self._store.fetch(digest, whole=False)
        span = _requested_span(self.headers.get("Range", ""), size)
        if span is None:
            self._reply(200, headers, length=size)
        else:
            headers["Content-Range"] = f"bytes {span.start}-{span.stop - 1}/{size}"
            self._reply(206, headers, length=len(span))
        sum(self._store.transfers.send(self.connection, digest, span or range(size)))
        if span is None and size >= EVICT_FROM:
            self._blobs.evict(digest)

    def _lease_blob(self, digest: str) -> int:
        """Fetch a blob and protect it from deletion: a client told that it exists won't push it."""
        with self._blobs.lease(self._repository, digest):
            try:
                return self._store.fetch(digest, whole=False, sync=True)
            except SwarmletError as exc:
                raise NotFound(exc.message) from exc

    def _start_upload(self, _reference: str) -> None:
        if DIGEST.fullmatch(mount := self._query.get("mount", "")):
            with suppress(NotFound):
                self._lease_blob(mount)
                self._created("blobs", mount)
                return
        self._blobs.require_space(0)
        name = secrets.token_hex(16)
        (self._blobs.ingest / name).touch()
        self._upload(name)

    def _require_upload(self, name: str) -> None:
        if not (_UPLOAD.fullmatch(name) and (self._blobs.ingest / name).exists()):
            raise NotFound("no such upload")

    def _upload(self, name: str) -> None:
        """Report an upload's status, append to it, or finish it."""
        is_last = self.command == "PUT" or (self.command == "POST" and "digest" in self._query)
        digest = _digest(self._query.get("digest", "")) if is_last else ""
        if not (is_shared := bool(DIGEST.fullmatch(name))):
            self._require_upload(name)
        elif digest not in {"", name}:
            raise DigestMismatch(f"this is the upload of {name}")
        with (
            self._blobs.lease(self._repository, name, digest),
            self._blobs.writer(name, sync=True) as writer,
        ):
            if writer is not None:
                self._append(writer, may_overlap=is_shared)
                if is_last:
                    writer.verify(digest)
        if writer is None or is_last:
            sum(map(len, self._body() if self._has_body else ()))  # another client was faster
            self._created("blobs", digest or name)
            return
        headers = {
            "Location": f"/v2/{self._repository}/blobs/uploads/{name}",
            "Range": f"0-{max(writer.size - 1, 0)}",
            "Docker-Upload-UUID": name,
        }
        self._reply(202 if self.command in {"POST", "PATCH"} else 204, headers)

    def _append(self, writer: BlobWriter, *, may_overlap: bool) -> None:
        position = writer.size
        if content_range := self.headers.get("Content-Range"):
            match = _RANGE.fullmatch(content_range)
            position = int(match[1]) if match and match[1] else -1
            if not (0 if may_overlap else writer.size) <= position <= writer.size:
                raise _RegistryError(
                    416, "BLOB_UPLOAD_INVALID", f"the upload has {writer.size} bytes"
                )
        self._blobs.require_space(position + self._content_length() - writer.size, writer.size)
        for piece in self._body():
            writer.write(piece[writer.size - position :])
            position += len(piece)

    def _cancel_upload(self, name: str) -> None:
        self._require_upload(name)
        (self._blobs.ingest / name).unlink(missing_ok=True)
        self._reply(204, {})

    # --- manifests ------------------------------------------------------------------------------

    def _get_manifest(self, reference: str) -> None:
        is_digest = ":" in reference and _digest(reference)
        if not (is_digest or TAG.fullmatch(reference)):
            raise NotFound("no such tag")
        image = self._store.locate(self._repository, reference).image
        digest = reference if is_digest else image.digest
        self._require(READ, digest)
        try:
            data = self._store.read(digest)
            media_type = manifests.parse_manifest(data).content_type
        except (manifests.ManifestInvalid, Unavailable) as exc:
            raise NotFound(exc.message) from exc  # so that a client pushes it again
        self._reply(200, {"Content-Type": media_type, "Docker-Content-Digest": digest}, data)

    def _put_manifest(self, reference: str) -> None:
        data = bytearray()
        pieces = self._body()
        while max(len(data), self._content_length()) <= MAX_MANIFEST_BYTES and self._has_body:
            data += next(pieces, b"")
        if self._has_body:
            message = f"a manifest has at most {MAX_MANIFEST_BYTES >> 20} MiB"
            raise _RegistryError(413, "MANIFEST_INVALID", message)
        tag = reference if TAG.fullmatch(reference) else ""
        if not tag and reference != manifests.digest_of(bytes(data)):
            raise DigestMismatch(f"{reference[:80]!r} is no tag, and not the manifest's digest")
        for part in manifests.parse_manifest(bytes(data)).manifests or ():
            self._require(READ, part.digest)
        stack = self._query.get("stack", "")[:MAX_NAME]
        image = self._store.put_manifest(self._repository, tag, bytes(data), stack)
        self._record("image.store", f"{self._repository}:{tag}".rstrip(":"))
        headers = {"OCI-Subject": image.subject} if image.subject else {}
        if problem := self._store.await_copies(image.id):
            headers["Warning"] = '299 - "{}"'.format(re.sub(r"[^ !#-~]", " ", problem))
        self._created("manifests", image.digest, headers)

    def _delete_manifest(self, reference: str) -> None:
        self._store.call_catalog(messages.RemoveImage(self._repository, reference))
        self._record("image.remove", f"{self._repository}:{reference}")
        self._reply(202, {})

    def _images(self) -> tuple[StoredImage, ...]:
        return self._store.query(messages.ListImages(self._repository), messages.ImageList).images

    def _list_tags(self, reference: str) -> None:
        if reference != "list" or not (images := self._images()):
            raise NotFound(f"the store has no repository {self._repository}")
        last = self._query.get("last", "")
        tags = sorted(tag for image in images for tag in image.tags if tag > last)
        page = tags[: _number(self._query.get("n", str(len(tags))))]
        headers = {}
        if 0 < len(page) < len(tags):
            query = urlencode({"n": len(page), "last": page[-1]})
            headers["Link"] = f'</v2/{self._repository}/tags/list?{query}>; rel="next"'
        self._reply_json({"name": self._repository, "tags": page}, headers)

    def _list_referrers(self, subject: str) -> None:
        _digest(subject)
        referrers = [self._describe(image) for image in self._images() if image.subject == subject]
        headers = {"Content-Type": OCI_INDEX}
        if wanted := self._query.get("artifactType"):
            referrers = [entry for entry in referrers if entry.artifact_type == wanted]
            headers["OCI-Filters-Applied"] = "artifactType"
        self._reply_json(Manifest(2, OCI_INDEX, manifests=tuple(referrers)), headers)

    def _describe(self, image: StoredImage) -> Descriptor:
        manifest = manifests.parse_manifest(self._store.read(image.digest))
        config_type = manifest.config.media_type if manifest.config else ""
        return Descriptor(
            image.digest,
            image.blobs[image.digest],
            image.media_type,
            artifact_type=manifest.artifact_type or config_type,
            annotations=manifest.annotations,
        )

    # --- HTTP -----------------------------------------------------------------------------------

    def _content_length(self) -> int:
        return _number(self.headers.get("Content-Length", "0"))

    def _body(self) -> Iterator[bytes]:
        is_chunked = "Transfer-Encoding" in self.headers
        yield from read_body(self.rfile, None if is_chunked else self._content_length())
        self._has_body = False

    def _reply(
        self, status: int, headers: Mapping[str, str], body: bytes = b"", *, length: int = 0
    ) -> None:
        self._has_replied = True
        self.send_response_only(status)
        self.send_header("Docker-Distribution-API-Version", "registry/2.0")
        self.send_header("Content-Length", str(length or len(body)))
        if self._has_body or status == 401:
            self.send_header("Connection", "close")
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if body and self.command != "HEAD":
            self.wfile.write(body)

    def _reply_json(
        self, document: object, headers: Mapping[str, str] = {}, status: int = 200
    ) -> None:
        body = msgspec.json.encode(document)
        self._reply(status, {"Content-Type": "application/json", **headers}, body)

    def _created(self, kind: str, digest: str, headers: Mapping[str, str] = {}) -> None:
        location = f"/v2/{self._repository}/{kind}/{digest}"
        self._reply(201, {"Location": location, "Docker-Content-Digest": digest, **headers})

    def _refuse(self, status: int, code: str, message: str, advice: str = "") -> None:
        if self._has_replied:  # the client must see that the body is cut
            self.close_connection = True
            return
        headers = {"WWW-Authenticate": 'Basic realm="swarmlet"'} if status == 401 else {}
        error = {
            "code": code,
            "message": f"{message}; {advice}" if advice else message,  # engines show only this
            "detail": {"message": message, "advice": advice},
        }
        self._reply_json({"errors": [error]}, headers, status)


def _digest(text: str) -> str:
    if not DIGEST.fullmatch(text):
        raise DigestMismatch(f"{text[:80]!r} is no SHA-256 digest")
    return text


def _number(text: str) -> int:
    if not _NUMBER.fullmatch(text):
        raise InvalidInput(f"{text[:80]!r} is no number")
    return int(text)


def _requested_span(header: str, size: int) -> range | None:
    """The byte range of a ``Range`` header, or None for the whole blob."""
    match = _RANGE.fullmatch(header)
    if match is None or not any(match.groups()):
        return None
    first, last = match.groups()
    start = int(first) if first else max(size - int(last), 0)
    span = range(start, min(int(last) + 1, size) if first and last else size)
    if not span:
        raise _RegistryError(416, "SIZE_INVALID", f"the blob has {size} bytes")
    return span
