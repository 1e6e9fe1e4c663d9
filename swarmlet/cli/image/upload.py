"""Uploads an image through the daemon's API: only what is missing, in parallel, and resumably."""

import http.client
import json
import os
import tempfile
import threading
from collections.abc import Generator, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.errors import BadValue, CliError
from swarmlet.cli.image.archive import ImageArchive
from swarmlet.cli.image.local_engine import EngineCli
from swarmlet.client import DaemonUnreachable, RemoteError
from swarmlet.duplex import DuplexStream
from swarmlet.model import manifests
from swarmlet.model.images import MAX_NAME, ImageReference
from swarmlet.model.sizes import format_bytes, quote_input

#: Layers that are uploaded at once.
PARALLEL_UPLOADS: Final = 4

#: Seconds before each further try of a push that broke off.
RETRY_PAUSES: Final = (1, 2, 4, 8, 15)


def parse_target(image: str) -> ImageReference:
    """The name under which an image is pushed. Raises BadValue."""
    reference = ImageReference.parse(image)
    if reference.digest or not reference.is_valid:
        raise BadValue(
            f"{quote_input(image)} is no name for an image",
            why=f"NAME[:TAG] is wanted; a name has up to {MAX_NAME} of a-z, 0-9 and . _ - /",
        )
    return reference


def push_from_engine(app: App, engine: EngineCli, image: str) -> str:
    """Push an image of the user's engine; returns its name with its digest."""
    upload = ImageUpload(app, parse_target(image))
    has_tag = image.endswith(f":{upload.reference.tag}")  # else the engine saves all tags
    folder = os.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108 - /tmp is often in memory
    try:
        file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 - closed below
    except OSError as exc:
        raise CliError(
            f"cannot write a temporary file in {folder}",
            why=exc.strerror or str(exc),
            advice="set TMPDIR to a folder with room for the image",
        ) from exc
    with file:
        with app.note_if_slow(f"reading {image} from the engine"):
            engine.run("save", image if has_tag else f"{image}:latest", stdout=file)
        return upload.run(ImageArchive(file, image))


class ImageUpload:
    """One push."""

    def __init__(self, app: App, reference: ImageReference) -> None:
        self.reference = reference
        self._app = app
        self._sent: list[int] = []
        self._stopped = threading.Event()

    def run(self, archive: ImageArchive) -> str:
        """Return the image's name with its digest, once it has its copies."""
        for pause in (*RETRY_PAUSES, None):
            try:
                self._push(archive)
                break
            except (DaemonUnreachable, RemoteError) as error:
                is_refusal = isinstance(error, RemoteError) and error.status != 503
                if pause is None or is_refusal or not self._sent:
                    raise
                self._app.warn(f"{error.message}; the push continues in {pause} s")
                self._app.sleep(pause)
        name = f"{self.reference.name}:{self.reference.tag}"
        total = sum(map(len, archive.blobs.values()))
        self._app.note(f"{name}: sent {format_bytes(sum(self._sent))} of {format_bytes(total)}")
        return f"{name}@{manifests.digest_of(archive.manifests[-1])}"

    def _push(self, archive: ImageArchive) -> None:
        queue = iter(sorted(archive.blobs, key=lambda digest: -len(archive.blobs[digest])))

        def work(_: int) -> None:
            with self._connect() as stream:
                for digest in queue:
                    self._upload(stream, archive, digest)

        self._stopped.clear()
        with ThreadPoolExecutor(PARALLEL_UPLOADS) as pool:
            try:
                list(pool.map(work, range(min(PARALLEL_UPLOADS, len(archive.blobs)))))
            finally:
                self._stopped.set()
        with self._connect() as stream, self._app.note_if_slow("copying it to other nodes"):
            for data in archive.manifests:
                name = (
                    self.reference.tag
                    if data is archive.manifests[-1]
                    else manifests.digest_of(data)
                )
                headers = {"Content-Length": len(data)}
                response = self._request(stream, "PUT", f"manifests/{name}", headers, [data])
                if warning := response.headers["Warning"]:
                    self._app.warn(warning.split('"')[1])

    def _upload(self, stream: DuplexStream, archive: ImageArchive, digest: str) -> None:
        if self._request(stream, "HEAD", f"blobs/{digest}").status == 200:
            return
        path, span = f"blobs/uploads/{digest}", archive.blobs[digest]
        if (state := self._request(stream, "GET", path)).status == 201:
            return
        offset = min(int(state.headers["Range"].partition("-")[2]), len(span))
        rest = span[offset:]
        resumed = f", after the {format_bytes(offset)} that arrived before" if offset else ""
        self._app.note(f"{digest[7:19]}: sending {format_bytes(len(rest))}{resumed}")
        headers = {"Content-Length": len(rest), "Content-Range": f"{offset}-{len(span) - 1}"}
        self._request(stream, "PUT", f"{path}?digest={digest}", headers, self._count(archive, rest))

    def _count(self, archive: ImageArchive, span: range) -> Iterable[bytes]:
        for piece in archive.pieces(span):
            if self._stopped.is_set():
                raise InterruptedError
            self._sent.append(len(piece))
            yield piece

    @contextmanager
    def _connect(self) -> Generator[DuplexStream]:
        client = self._app.client
        with client.upgrade("/swarmlet/images/connect", {}) as stream, client.connection_errors():
            yield stream

    def _request(
        self,
        stream: DuplexStream,
        method: str,
        path: str,
        headers: Mapping[str, object] = {},
        body: Iterable[bytes] = (),
    ) -> http.client.HTTPResponse:
        lines = [f"{method} /v2/{self.reference.repository}/{path} HTTP/1.1"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        with suppress(ConnectionError):  # the answer says why the store takes no more
            stream.sendall("\r\n".join([*lines, "", ""]).encode())
            for piece in body:
                stream.sendall(piece)
        response = http.client.HTTPResponse(stream, method=method)  # type: ignore[arg-type]
        response.begin()
        data = response.read()
        if response.status >= 400 and method != "HEAD":
            message, _, advice = json.loads(data)["errors"][0]["message"].partition("; ")
            raise RemoteError(response.status, message, code="", advice=advice)
        return response
