"""An S3 server on loopback that keeps its objects in a folder, and misbehaves on request.

The folder has a subfolder for each bucket, so restic can also open a repository there directly.
"""

import enum
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

KEYS = b"AWS_ACCESS_KEY_ID=key\nAWS_SECRET_ACCESS_KEY=secret\n"

_FOLDERS = ("data", "index", "keys", "locks", "snapshots")


class Misbehaviour(enum.StrEnum):
    REFUSES = "refuses"
    FAILS = "fails"
    STALLS = "stalls"
    #: It carries the request out, and closes the connection in the middle of its answer.
    CUTS = "cuts"
    #: It acknowledges a write and stores nothing, or deletes the file that is asked for.
    LOSES = "loses"
    #: It says that a file does not exist although it does, as a proxy without a backend may.
    DENIES = "denies"


@dataclass
class Fault:
    """What the server does with some requests. An empty ``method`` or ``part`` stands for all."""

    misbehaviour: Misbehaviour
    #: ``GET``, ``HEAD``, ``PUT``, ``DELETE``, or ``LIST``.
    method: str = ""
    #: ``config``, or a folder of a repository.
    part: str = ""
    #: It hits so many requests, and then ends.
    times: float = float("inf")
    hits: int = 0


@dataclass
class Store:
    folder: Path
    address: str = ""
    faults: list[Fault] = field(default_factory=list)
    #: The method and the part of each request so far, and the bytes of the answers.
    requests: list[tuple[str, str]] = field(default_factory=list)
    sent: int = 0
    is_closing: threading.Event = field(default_factory=threading.Event)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def place(self, path: str) -> str:
        return f"s3:http://{self.address}/{path}"

    def misbehaviour(self, method: str, part: str) -> Misbehaviour | None:
        with self.lock:
            self.requests.append((method, part))
            for fault in self.faults:
                is_meant = fault.method in {"", method} and fault.part in {"", part}
                if is_meant and fault.hits < fault.times:
                    fault.hits += 1
                    return fault.misbehaviour
        return None


@contextmanager
def serving(folder: Path, host: str = "127.0.0.1") -> Iterator[Store]:
    folder.mkdir(parents=True, exist_ok=True)
    store = Store(folder)
    with _Server((host, 0), _Handler) as server:
        server.store = store
        store.address = f"{host}:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield store
        finally:
            store.is_closing.set()
            server.shutdown()


class _Server(ThreadingHTTPServer):
    request_queue_size = 64

    def handle_error(self, *_) -> None:
        """Stay quiet when a client is killed in the middle of a request."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_) -> None:
        """Log nothing."""

    def serve(self) -> None:
        store = self.server.store
        url = urlsplit(self.path)
        bucket, _, key = unquote(url.path[1:]).partition("/")
        query = {name: values[0] for name, values in parse_qs(url.query, True).items()}
        body = self._read_body()
        is_listing = self.command == "GET" and not key and "location" not in query
        words = (key or query.get("prefix", "")).split("/")
        part = next((word for word in words if word in {"config", *_FOLDERS}), "")
        self.fault = store.misbehaviour("LIST" if is_listing else self.command, part)
        folder = store.folder / bucket
        if self.fault is Misbehaviour.REFUSES:
            self._send_error(403, "AccessDenied", "Access Denied.")
        elif self.fault is Misbehaviour.FAILS:
            self._send_error(500, "InternalError", "We encountered an internal error.")
        elif self.fault is Misbehaviour.STALLS:
            store.is_closing.wait()
            self.close_connection = True
        elif self.command == "PUT" and not key:
            folder.mkdir(exist_ok=True)
            self._send(200)
        elif not folder.is_dir():
            self._send_error(404, "NoSuchBucket", "The specified bucket does not exist")
        elif is_listing:
            self._send(200, _listing(folder, query))
        elif not key:
            self._send(200, b"<LocationConstraint></LocationConstraint>")
        else:
            self._serve_object(folder / key, body)

    do_GET = do_HEAD = do_PUT = do_DELETE = serve  # noqa: N815 - the names of http.server

    def _serve_object(self, path: Path, body: bytes) -> None:
        is_lost = self.fault is Misbehaviour.LOSES
        if self.command == "PUT":
            if not is_lost:
                path.parent.mkdir(parents=True, exist_ok=True)
                partial = self.server.store.folder / f"upload-{threading.get_ident()}"
                partial.write_bytes(body)
                partial.rename(path)
            self._send(200)
            return
        if self.command == "DELETE" or is_lost:
            path.unlink(missing_ok=True)
        if self.command == "DELETE":
            self._send(204)
        elif self.fault is Misbehaviour.DENIES or not path.is_file():
            self._send_error(404, "NoSuchKey", "The specified key does not exist.")
        elif wanted := self.headers.get("Range"):
            data = path.read_bytes()
            first, _, last = wanted.removeprefix("bytes=").partition("-")
            piece = data[int(first) : int(last or len(data)) + 1]
            span = f"bytes {first}-{int(first) + len(piece) - 1}/{len(data)}"
            self._send(206, piece, {"Content-Range": span})
        else:
            self._send(200, path.read_bytes())

    def _read_body(self) -> bytes:
        data = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if not self.headers.get("x-amz-content-sha256", "").startswith("STREAMING"):
            return data
        # Each chunk is "SIZE;chunk-signature=…", a line break, the data, and another line break.
        chunks = []
        position = 0
        while size := int(data[position : data.index(b";", position)], 16):
            start = data.index(b"\n", position) + 1
            chunks.append(data[start : start + size])
            position = start + size + 2
        return b"".join(chunks)

    def _send_error(self, status: int, code: str, message: str) -> None:
        text = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
        self._send(status, text.encode())

    def _send(self, status: int, body: bytes = b"", headers: dict | None = None) -> None:
        usual = {"Content-Length": len(body), "ETag": '"0"', "Last-Modified": _DATE}
        lines = [f"{name}: {value}\r\n" for name, value in (usual | (headers or {})).items()]
        answer = f"HTTP/1.1 {status} {self.responses[status][0]}\r\n{''.join(lines)}\r\n".encode()
        if self.command == "HEAD":
            body = b""
        answer += body
        if self.fault is Misbehaviour.CUTS:
            answer = answer[: -(len(body) // 2 or len(answer) // 2)]
            self.close_connection = True
        self.server.store.sent += len(body)
        self.wfile.write(answer)


_DATE = "Thu, 01 Jan 2026 00:00:00 GMT"


def _listing(bucket: Path, query: dict[str, str]) -> bytes:
    prefix = query.get("prefix", "")
    entries = {}
    for path in sorted(bucket.rglob("*")):
        key = str(path.relative_to(bucket))
        if not key.startswith(prefix) or path.is_dir():
            continue
        name, slash, _ = key.removeprefix(prefix).partition("/")
        if slash and query.get("delimiter"):
            folder = escape(f"{prefix}{name}/")
            entries[folder] = f"<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>"
            continue
        with suppress(FileNotFoundError):  # another request has just deleted it
            size = path.stat().st_size
            entries[key] = f"<Contents><Key>{escape(key)}</Key><Size>{size}</Size></Contents>"
    shown = list(entries.values())[: int(query.get("max-keys") or len(entries))]
    truncated = f"<IsTruncated>{str(len(shown) < len(entries)).lower()}</IsTruncated>"
    return f"<ListBucketResult>{truncated}{''.join(shown)}</ListBucketResult>".encode()
