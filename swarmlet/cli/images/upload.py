"""Uploads an image through the daemon's API: only what is missing, in parallel, and resumably."""

import gzip
import http.client
import json
import os
import shutil
import sys
import tempfile
import threading
import time
import zlib
from collections.abc import Generator, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Final, NamedTuple
from urllib.parse import urlencode

from swarmlet.cli.app import App
from swarmlet.cli.common.limited_access import is_limited
from swarmlet.cli.errors import BadValue, CliError
from swarmlet.cli.images.archive import GZIP_MAGIC, ImageArchive, ImageBlobs
from swarmlet.cli.images.local_engine import EngineCli
from swarmlet.client.api import DaemonUnreachable, RemoteError
from swarmlet.client.duplex import DuplexStream
from swarmlet.client.typed import connect
from swarmlet.model import older_texts
from swarmlet.model.api.images import CONNECT_TO_STORE
from swarmlet.model.api_routes import Nothing
from swarmlet.model.images import manifests
from swarmlet.model.images.store import MAX_NAME, ImageReference
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import format_bytes, quote_input

#: Layers that are uploaded at once.
PARALLEL_UPLOADS: Final = 4

#: Fewer bytes are sent sooner than a further connection is opened over ssh.
PARALLEL_FROM: Final = 1 << 20

#: Seconds for which an idle connection is used again. The store closes it after 60.
REUSE_FOR: Final = 20.0

#: The pause in seconds before each retry of an interrupted push.
RETRY_PAUSES: Final = (1, 2, 4, 8, 15)


def parse_target(image: str) -> ImageReference:
    """Parse the name under which an image is pushed. Raises BadValue."""
    reference = ImageReference.parse(image)
    if reference.digest or not reference.is_valid:
        raise BadValue(
            f"{quote_input(image)} is no name for an image",
            why=f"NAME[:TAG] is wanted; a name has up to {MAX_NAME} of a-z, 0-9 and . _ - /",
        )
    return reference


def temporary_file() -> IO[bytes]:
    """Open a temporary file that has room for an image. Raises CliError."""
    folder = os.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108 - /tmp is often in memory
    try:
        return tempfile.TemporaryFile(dir=folder)
    except OSError as exc:
        raise CliError(
            f"cannot write a temporary file in {folder}",
            why=exc.strerror or str(exc),
            advice="set TMPDIR to a folder with room for the image",
        ) from exc


@contextmanager
def saved_image(app: App, engine: EngineCli, image: str) -> Generator[ImageArchive]:
    """Export an image from the user's engine to a temporary file, and yield the archive."""
    has_tag = image.endswith(f":{parse_target(image).tag}")  # else the engine saves all tags
    with temporary_file() as file:
        with app.note_if_slow(f"reading {image} from the engine"):
            engine.run("save", image if has_tag else f"{image}:latest", stdout=file)
        yield ImageArchive(file, image)


@contextmanager
def archive_file(path: str) -> Generator[ImageArchive]:
    """Open an image archive, or stdin for ``-``. A pipe or a gzip file is copied first."""
    name = "stdin" if path == "-" else path
    with ExitStack() as files:
        try:
            file: IO[bytes] = (
                sys.stdin.buffer if path == "-" else files.enter_context(Path(path).open("rb"))
            )
            if path == "-" or not file.seekable():
                file = _copy(file, files.enter_context(temporary_file()))
            if os.pread(file.fileno(), len(GZIP_MAGIC), 0) == GZIP_MAGIC:
                unpacked = files.enter_context(gzip.open(file))
                file = _copy(unpacked, files.enter_context(temporary_file()))
        except (OSError, EOFError, zlib.error) as exc:
            why = getattr(exc, "strerror", None) or str(exc)
            raise BadValue(f"cannot read the file {name}", why=why) from exc
        yield ImageArchive(file, name)


def _copy(source: IO[bytes] | gzip.GzipFile, target: IO[bytes]) -> IO[bytes]:
    shutil.copyfileobj(source, target)
    target.seek(0)
    return target


class _Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes


class _Connection(NamedTuple):
    stream: DuplexStream
    closer: ExitStack
    idle_since: float


class ImageUpload:
    """Pushes an image under one name. ``stack`` is the stack whose deployment has built it."""

    def __init__(self, app: App, reference: ImageReference, stack: str = "") -> None:
        self.reference = reference
        self._stack = stack
        self._app = app
        self._sent: list[int] = []
        self._stopped = threading.Event()
        self._idle: list[_Connection] = []
        #: The sizes of the blobs that the store has confirmed.
        self._present: dict[str, int] = {}
        #: The blobs that it lacked. Their upload finds out if they have arrived since.
        self._absent: set[str] = set()

    def size_in_store(self, digest: str) -> int | None:
        """A blob's size in the store, or None. Asking makes the store keep it for this push."""
        if digest in self._absent:
            return None
        if digest not in self._present:
            with self._connect() as stream:
                response = self._request(stream, "HEAD", f"blobs/{digest}")
            if response.status != 200:
                self._absent.add(digest)
                return None
            self._present[digest] = int(response.headers["Content-Length"])
        return self._present[digest]

    def manifest_of(self, image_id: str) -> bytes | None:
        """The tag's manifest, if the store has the engine's image with this ID, complete."""
        path = f"manifests/{self.reference.tag}"
        try:
            with self._connect() as stream:
                data = self._request(stream, "GET", path).body
        except RemoteError:
            return None
        if not manifests.describes(data, image_id):
            return None
        blobs = manifests.parse_manifest(data).blobs
        return data if all(self.size_in_store(blob.digest) is not None for blob in blobs) else None

    def close(self) -> None:
        while self._idle:
            self._idle.pop().closer.close()

    def run(self, archive: ImageBlobs, *, is_rebuild: bool = False) -> str:
        """Push the image, wait until it is replicated, and return its name with its digest.

        With ``is_rebuild``, an image that differs only in build attestations keeps the old digest.
        """
        digest = ""
        for pause in (*RETRY_PAUSES, None):
            try:
                digest = self._push(archive, is_rebuild=is_rebuild)
                break
            except (DaemonUnreachable, RemoteError) as error:
                is_refusal = isinstance(error, RemoteError) and error.status != 503
                if pause is None or is_refusal or not self._sent:
                    raise
                self._app.warn(f"{error.message}; the push continues in {pause} s")
                self._app.sleep(pause)
                self._present.clear()  # another manager may answer next
                self._absent.clear()
            finally:
                self.close()
        name = f"{self.reference.name}:{self.reference.tag}"
        sizes = {blob: len(span) for blob, span in archive.blobs.items()}
        total = sum((self._present | sizes).values())
        self._app.note(f"{name}: sent {format_bytes(sum(self._sent))} of {format_bytes(total)}")
        return f"{name}@{digest}"

    def _push(self, archive: ImageBlobs, *, is_rebuild: bool) -> str:
        queue = iter(sorted(archive.blobs, key=lambda digest: -len(archive.blobs[digest])))

        def work(_: int) -> None:
            for digest in queue:
                if self.size_in_store(digest) is None:
                    with self._connect() as stream:
                        self._upload(stream, archive, digest)

        is_large = sum(map(len, archive.blobs.values())) >= PARALLEL_FROM
        workers = min(PARALLEL_UPLOADS if is_large else 1, len(archive.blobs))
        if is_limited(self._app):  # else each request would leave a refusal in the audit log
            with self._connect() as stream:
                self._request(stream, "GET", f"blobs/uploads/{min(archive.blobs or self._present)}")
        self._stopped.clear()
        with ThreadPoolExecutor(PARALLEL_UPLOADS) as pool:
            try:
                list(pool.map(work, range(workers)))
            finally:
                self._stopped.set()
        with self._connect() as stream, self._app.note_if_slow("copying it to other nodes"):
            *parts, top = archive.manifests
            earlier = self._same_but_attestations(stream, top) if is_rebuild else None
            if earlier:
                # The store may have lost a part of it, and closes the connection after a refusal.
                with suppress(RemoteError), self._connect() as other:
                    return self._put_manifest(other, self.reference.tag, earlier)
            for data in parts:
                self._put_manifest(stream, manifests.digest_of(data), data)
            return self._put_manifest(stream, self.reference.tag, top)

    def _put_manifest(self, stream: DuplexStream, name: str, data: bytes) -> str:
        headers = {"Content-Length": len(data)}
        is_build = self._stack and name == self.reference.tag
        query = f"?{urlencode({'stack': self._stack})}" if is_build else ""
        response = self._request(stream, "PUT", f"manifests/{name}{query}", headers, [data])
        if warning := response.headers["Warning"]:
            self._app.warn(warning.split('"')[1])
        return manifests.digest_of(data)

    def _same_but_attestations(self, stream: DuplexStream, index: bytes) -> bytes | None:
        """Fetch the tag's image index; None unless only attestations differ from ``index``."""

        def outline(data: bytes) -> list[str]:
            entries = manifests.parse_manifest(data).manifests or ()
            return sorted("" if entry.is_attestation else entry.digest for entry in entries)

        path = f"manifests/{self.reference.tag}"
        if "" not in outline(index) or self._request(stream, "HEAD", path).status != 200:
            return None
        earlier = self._request(stream, "GET", path).body
        return earlier if outline(earlier) == outline(index) else None

    def _upload(self, stream: DuplexStream, archive: ImageBlobs, digest: str) -> None:
        path = f"blobs/uploads/{digest}"
        span = archive.blobs[digest]
        if (state := self._request(stream, "GET", path)).status == 201:
            return
        offset = min(int(state.headers["Range"].partition("-")[2]), len(span))
        rest = span[offset:]
        resumed = f", after the {format_bytes(offset)} that arrived before" if offset else ""
        self._app.note(f"{digest[7:19]}: sending {format_bytes(len(rest))}{resumed}")
        headers = {"Content-Length": len(rest), "Content-Range": f"{offset}-{len(span) - 1}"}
        self._request(stream, "PUT", f"{path}?digest={digest}", headers, self._count(archive, rest))

    def _count(self, archive: ImageBlobs, span: range) -> Iterable[bytes]:
        for piece in archive.pieces(span):
            if self._stopped.is_set():
                raise InterruptedError
            self._sent.append(len(piece))
            yield piece

    @contextmanager
    def _connect(self) -> Generator[DuplexStream]:
        """Yield a connection to the image store, which is reused unless the block fails."""
        client = self._app.client
        stream, closer, _ = self._idle_connection() or self._open()
        with closer, client.connection_errors():
            yield stream
            self._idle.append(_Connection(stream, closer.pop_all(), time.monotonic()))

    def _idle_connection(self) -> _Connection | None:
        with suppress(IndexError):
            while time.monotonic() - (idle := self._idle.pop()).idle_since > REUSE_FOR:
                idle.closer.close()
            return idle
        return None

    def _open(self) -> _Connection:
        closer = ExitStack()
        stream = closer.enter_context(connect(self._app.client, CONNECT_TO_STORE, Nothing()))
        return _Connection(stream, closer, time.monotonic())

    def _request(
        self,
        stream: DuplexStream,
        method: str,
        path: str,
        headers: Mapping[str, object] = {},
        body: Iterable[bytes] = (),
    ) -> _Response:
        response = ask_store(stream, method, f"{self.reference.repository}/{path}", headers, body)
        return _Response(response.status, response.headers, response.read())


def ask_store(
    stream: DuplexStream,
    method: str,
    path: str,
    headers: Mapping[str, object] = {},
    body: Iterable[bytes] = (),
) -> http.client.HTTPResponse:
    """Send a request to the image store, and return the unread response. Raises RemoteError."""
    lines = [f"{method} /v2/{path} HTTP/1.1"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    with suppress(ConnectionError):  # the answer says why the store takes no more
        stream.sendall("\r\n".join([*lines, "", ""]).encode())
        for piece in body:
            stream.sendall(piece)
    response = http.client.HTTPResponse(stream, method=method)  # type: ignore[arg-type]
    response.begin()
    if response.status >= 400 and method != "HEAD":
        raise _store_error(response.status, json.loads(response.read())["errors"][0])
    return response


def _store_error(status: int, error: Json) -> RemoteError:
    if detail := error.get("detail"):
        return RemoteError(status, detail["message"], code="", advice=detail["advice"])
    message, advice = older_texts.split_registry_error(error["message"])
    return RemoteError(status, message, code="", advice=advice)
