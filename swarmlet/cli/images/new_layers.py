"""Gets from the user's engine only those layers of an image that the cluster lacks.

``docker save`` writes the whole image, however little has changed. ``docker push`` first asks for
each layer. So the engine pushes to a small registry in this process, which passes the questions on
and keeps what arrives. That registry can change nothing in the cluster, and needs no login.
"""

import hashlib
import itertools
import socket
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import IO, Final

from swarmlet.cli.common.local_ports import require_no_server
from swarmlet.cli.images.archive import ImageBlobs
from swarmlet.cli.images.local_engine import EngineCli, LocalImage
from swarmlet.cli.images.upload import ImageUpload, temporary_file
from swarmlet.errors import SwarmletError
from swarmlet.model.images import manifests
from swarmlet.model.images.store import DIGEST, MAX_MANIFEST_BYTES
from swarmlet.runtime.request_body import read_body

#: An engine remembers by a registry's address which layers it has pushed, so the port is fixed.
PORT: Final = 37700
_HOST: Final = "127.0.0.1"

#: A smaller image is saved in about the time that the three further commands of the engine take.
WORTH_FROM: Final = 32 << 20

_CHUNK: Final = 512 * 1024
_TLS_HANDSHAKE: Final = b"\x16"


@contextmanager
def pushed_by_engine(
    engine: EngineCli, name: str, image: LocalImage, upload: ImageUpload
) -> Generator[ImageBlobs | None]:
    """Yield an image with only the blobs that the store lacks; None if it has to be saved."""
    with temporary_file() as file:
        blobs = ImageBlobs(file)
        blobs.platforms.append(image.platform)
        if manifest := upload.manifest_of(image.id):
            # The same image keeps its digest, in whatever way it was pushed before.
            blobs.manifests.append(manifest)
            yield blobs
            return
        with _serving(_Receiver(blobs, file, upload.size_in_store)) as port:
            alias = f"{_HOST}:{port}/{upload.reference.repository}:{upload.reference.tag}"
            engine.output("tag", name, alias)
            try:
                engine.output("push", "--quiet", alias)
            finally:
                engine.output("rmi", "--no-prune", alias)
        # Any local user can connect, so only the manifest of this very image counts.
        is_complete = len(blobs.manifests) == 1 and manifests.describes(
            blobs.manifests[0], image.id
        )
        yield blobs if is_complete else None


class _Receiver:
    """Collects the blobs that the engine pushes. The HTTP server's threads call it."""

    def __init__(
        self, blobs: ImageBlobs, file: IO[bytes], size_in_store: Callable[[str], int | None]
    ) -> None:
        self.blobs = blobs
        self.uploads: dict[str, IO[bytes]] = {}
        self._file = file
        self._size_in_store = size_in_store
        self._numbers = itertools.count()
        self._lock = threading.Lock()

    def size_of(self, digest: str) -> int | None:
        if (span := self.blobs.blobs.get(digest)) is not None:
            return len(span)
        with self._lock:  # one connection to the store costs less than several over ssh
            return self._size_in_store(digest)

    def begin(self) -> str:
        name = str(next(self._numbers))
        self.uploads[name] = temporary_file()
        return name

    def finish(self, name: str) -> str:
        """Add an upload to the image's file, and return its digest."""
        with self.uploads.pop(name) as part, self._lock:
            part.seek(0)
            checksum = hashlib.sha256()
            start = self._file.tell()
            while piece := part.read(_CHUNK):
                checksum.update(piece)
                self._file.write(piece)
            self._file.flush()
            digest = f"sha256:{checksum.hexdigest()}"
            self.blobs.blobs[digest] = range(start, self._file.tell())
        return digest


@contextmanager
def _serving(receiver: _Receiver) -> Generator[int]:
    """Serve the engine's requests, and yield the port."""
    handler = type("Handler", (_Handler,), {"receiver": receiver})
    try:
        require_no_server(_HOST, PORT)
        server = ThreadingHTTPServer((_HOST, PORT), handler)
    except OSError:  # another deployment or program has the port
        server = ThreadingHTTPServer((_HOST, 0), handler)
    with server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            for part in list(receiver.uploads.values()):
                part.close()


class _Handler(BaseHTTPRequestHandler):
    """The requests of a push, from the OCI distribution specification."""

    protocol_version = "HTTP/1.1"
    receiver: _Receiver

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base's name
        """Log nothing: after any failure, the image is saved instead."""

    def handle(self) -> None:
        with suppress(OSError, KeyError, ValueError, SwarmletError):
            if self.connection.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE:  # engines try it first
                self.connection.recv(_CHUNK)
                self.wfile.write(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
            else:
                super().handle()

    @property
    def _reference(self) -> str:
        return self.path.partition("?")[0].rpartition("/")[2]

    def do_GET(self) -> None:
        self._reply(200 if self.path == "/v2/" else 404)

    def do_HEAD(self) -> None:
        is_blob = self.path.rpartition("/")[0].endswith("/blobs")
        is_digest = bool(DIGEST.fullmatch(self._reference))
        size = self.receiver.size_of(self._reference) if is_blob and is_digest else None
        if size is None:
            self._reply(404)
        else:
            self._reply(200, length=size, digest=self._reference)

    def do_POST(self) -> None:
        self._reply(202, upload=self.receiver.begin())

    def do_PATCH(self) -> None:
        self.receiver.uploads[self._reference].writelines(self._body())
        self._reply(202, upload=self._reference)

    def do_PUT(self) -> None:
        if self.path.rpartition("/")[0].endswith("/manifests"):
            data = self.rfile.read(min(int(self.headers["Content-Length"]), MAX_MANIFEST_BYTES))
            self.receiver.blobs.manifests.append(data)
            self._reply(201, digest=manifests.digest_of(data))
        else:
            self.receiver.uploads[self._reference].writelines(self._body())
            self._reply(201, digest=self.receiver.finish(self._reference))

    def _body(self) -> Iterator[bytes]:
        is_chunked = "Transfer-Encoding" in self.headers
        return read_body(
            self.rfile, None if is_chunked else int(self.headers["Content-Length"] or 0)
        )

    def _reply(self, status: int, *, length: int = 0, digest: str = "", upload: str = "") -> None:
        self.send_response_only(status)
        self.send_header("Docker-Distribution-API-Version", "registry/2.0")
        self.send_header("Content-Type", "application/octet-stream")
        self.send_header("Content-Length", str(length))
        if digest:
            self.send_header("Docker-Content-Digest", digest)
        if upload:
            folder = self.path.partition("?")[0].rpartition("/")[0]
            self.send_header("Location", f"{folder}/{upload}")
            self.send_header("Docker-Upload-UUID", upload)
            self.send_header("Range", f"0-{max(self.receiver.uploads[upload].tell() - 1, 0)}")
        self.end_headers()
