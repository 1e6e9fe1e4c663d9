"""The program of the temporary tasks that read and write a machine's data during an import.

Its source text is sent as an argument, and runs on the machine's own Python, 3.7 or later. So it
imports only the standard library. Requests and replies are frames: a length, then JSON or bytes.
"""

from __future__ import annotations

import base64
import contextlib
import errno
import hashlib
import http.client
import json
import os
import shutil
import signal
import socket
import ssl
import stat
import subprocess
import sys
import time
from collections.abc import Container, Iterable, Iterator
from pathlib import Path
from typing import IO, Any

Json = Any

PORT = 7000
#: Where a task has the machine's root folder, and its secrets.
HOST = "/host"
SECRETS = "/run/secrets"
CERTIFICATE = "certificate"

#: Seconds for which a task waits for its one session. It ends with that session.
_WAIT = 900
_BLOCK = 1 << 16
_ENTRIES_PER_FRAME = 2000
_XATTRS = ("user.", "system.posix_acl_", "security.capability")
_NETWORK_FILE_SYSTEMS = (
    "nfs",
    "cifs",
    "smb",
    "ceph",
    "fuse.",
    "gfs",
    "ocfs",
    "lustre",
    "9p",
    "virtiofs",
)


class FrameStream:
    """Sends and receives frames. An empty frame ends a series."""

    def __init__(self, reader: IO[bytes], writer: IO[bytes]) -> None:
        self._reader, self._writer = reader, writer

    def send_bytes(self, data: bytes) -> None:
        self._writer.write(len(data).to_bytes(4, "big") + data)
        self._writer.flush()

    def send(self, value: Json) -> None:
        self.send_bytes(json.dumps(value).encode())

    def send_series(self, frames: Iterable[bytes]) -> None:
        for frame in frames:
            self.send_bytes(frame)
        self.send_bytes(b"")

    def receive_bytes(self) -> bytes:
        """Receive one frame. Raises EOFError."""
        return self._read(int.from_bytes(self._read(4), "big"))

    def receive(self) -> Json:
        return json.loads(self.receive_bytes())

    def series(self) -> Iterator[bytes]:
        """Receive frames up to the next empty one."""
        return iter(self.receive_bytes, b"")

    def _read(self, count: int) -> bytes:
        data = self._reader.read(count)
        if len(data) < count:
            raise EOFError
        return data


# --- files --------------------------------------------------------------------------------------


def _blocks(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield the offsets and bytes of a file outside its holes, never across a block's border."""
    with path.open("rb", buffering=0) as file:
        offset = 0
        while True:
            try:
                offset = file.seek(offset, os.SEEK_DATA)
            except OSError as exc:
                if exc.errno == errno.ENXIO:
                    return
                raise
            end = file.seek(offset, os.SEEK_HOLE)
            while offset < end:
                data = os.pread(file.fileno(), min(end - offset, _BLOCK - offset % _BLOCK), offset)
                if not data:
                    return
                yield offset, data
                offset += len(data)


def _digest(path: Path) -> str:
    """A digest of a file's content that does not depend on where its holes are."""
    digest, last, zeros = hashlib.sha256(), -1, bytes(_BLOCK)
    with path.open("rb", buffering=0) as file:
        for offset, data in _blocks(path):
            number = offset // _BLOCK
            block = (
                data if len(data) == _BLOCK else os.pread(file.fileno(), _BLOCK, number * _BLOCK)
            )
            if number != last and block != zeros[: len(block)]:
                digest.update(number.to_bytes(8, "big") + block)
            last = number
    return digest.hexdigest()


def _xattrs(path: Path) -> dict[str, str]:
    try:
        names = os.listxattr(path, follow_symlinks=False)
    except OSError as exc:
        if exc.errno != errno.ENOTSUP:
            raise
        return {}
    return {
        name: os.getxattr(path, name, follow_symlinks=False).hex()
        for name in names
        if name.startswith(_XATTRS)
    }


def _walk(root: Path, without: Container[str] = ()) -> Iterator[tuple[str, os.stat_result]]:
    """Yield each name below a root with its status, folders before their content.

    The content of the folders ``without`` is left out.
    """
    pending = [""]
    while pending:
        name = pending.pop()
        with contextlib.suppress(FileNotFoundError):  # a running task may remove files
            status = (root / name).lstat()
            if not stat.S_ISSOCK(status.st_mode):
                yield name, status
            if stat.S_ISDIR(status.st_mode) and name not in without:
                children = sorted((child.name for child in (root / name).iterdir()), reverse=True)
                pending += (f"{name}/{child}" if name else child for child in children)


def _describe(path: Path, status: os.stat_result, *, digests: bool) -> Json:
    entry: Json = {"mode": status.st_mode, "owner": [status.st_uid, status.st_gid]}
    entry.update(mtime=status.st_mtime_ns, xattrs=_xattrs(path))
    if stat.S_ISREG(status.st_mode):
        entry.update(size=status.st_size, digest=_digest(path) if digests else "")
    elif stat.S_ISLNK(status.st_mode):
        entry["target"] = os.readlink(path)  # noqa: PTH115 - a Path would tidy the text
    elif not stat.S_ISDIR(status.st_mode):
        entry["device"] = status.st_rdev
    return entry


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    elif os.path.lexists(path):
        path.unlink()


def _inside(root: Path, name: str) -> Path:
    """The path of an entry. Raises OSError if a link or ``..`` would lead out of the root."""
    path = root / name
    if name and (name.startswith("/") or path.name == ".." or path.parent.resolve() != path.parent):
        raise OSError(errno.EINVAL, "the name leads out of the folder", name)
    return path


def _set_status(path: Path, entry: Json) -> None:
    os.lchown(path, *entry["owner"])
    if not stat.S_ISLNK(entry["mode"]):
        for name in _xattrs(path).keys() - entry["xattrs"].keys():  # an inherited ACL
            os.removexattr(path, name)
        path.chmod(stat.S_IMODE(entry["mode"]))
        for name, value in entry["xattrs"].items():
            os.setxattr(path, name, bytes.fromhex(value))
    os.utime(path, ns=(entry["mtime"], entry["mtime"]), follow_symlinks=False)


def _write_entry(root: Path, name: str, entry: Json, frames: Iterator[bytes]) -> None:
    path = _inside(root, name)
    if stat.S_ISDIR(entry.get("mode", 0)):
        if path.is_symlink() or not path.is_dir():
            _remove(path)
            path.mkdir(0o700)
        return
    _remove(path)
    if "link" in entry:
        os.link(_inside(root, entry["link"]), path, follow_symlinks=False)
        return
    if "target" in entry:
        path.symlink_to(entry["target"])
    elif "device" in entry:
        os.mknod(path, entry["mode"], entry["device"])
    else:
        path.touch(0o600, exist_ok=False)
        with path.open("wb") as file:
            for frame in iter(frames.__next__, b"."):
                file.seek(int.from_bytes(frame[:8], "big"))
                file.write(frame[8:])
            file.truncate(entry["size"])
    _set_status(path, entry)


def _measure(path: Path, *, size: bool, is_volume: bool) -> Json:
    """Describe a path: its kind, the free bytes beside it, and with ``size`` its used bytes.

    A volume's folder is the engine's own, also on a network's file system.
    """
    path = path.resolve()
    nearest = next(folder for folder in (path, *path.parents) if folder.exists())
    facts: Json = {"path": str(path), "free": shutil.disk_usage(nearest).free, "size": 0}
    mounts = [line.split() for line in _MOUNTS]
    above = [m for m in mounts if Path(m[1]) in (path, *path.parents)]
    kind = max(reversed(above), key=lambda m: len(m[1]))[2] if above else ""
    if not path.exists():
        facts["kind"] = "missing"
    elif kind.startswith(_NETWORK_FILE_SYSTEMS) and not is_volume:
        facts["kind"] = "shared"
    elif path.is_dir():
        facts["kind"] = "data" if any(p.name != "lost+found" for p in path.iterdir()) else "empty"
    else:
        facts["kind"] = "data" if path.is_file() else "special"
    if path.exists():
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
        facts["identity"] = [boot, path.stat().st_dev, path.stat().st_ino]
    if size and facts["kind"] == "data":
        facts["size"] = sum(status.st_blocks * 512 for _, status in _walk(path))
    return facts


# --- the engine ---------------------------------------------------------------------------------

#: The machine's mount table; read at the start.
_MOUNTS: list[str] = []


def _engine_request(path: str, method: str, target: str, body: Json = None) -> Any:  # noqa: ANN401
    connection = http.client.HTTPConnection("engine")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(path)
    headers = {"Content-Type": "application/json", "Connection": "close"}
    connection.request(method, target, None if body is None else json.dumps(body), headers)
    return connection.getresponse()


def _find_engine() -> str:
    """The socket of the engine that runs this task, wherever it is."""
    process = Path("/proc/self")
    for _ in range(3):  # the container's shim is in the machine's network namespace
        parent = (process / "status").read_text().partition("PPid:")[2].split()[0]
        process = Path("/proc", parent)
        if "NSpid:\t" + parent + "\n" in (process / "status").read_text():
            break
    listed = {line.split()[-1] for line in (process / "net/unix").read_text().splitlines()}
    for path in sorted(p for p in listed if p.endswith(("/docker.sock", "/podman.sock"))):
        with contextlib.suppress(OSError, ValueError):
            if (
                os.environ["TASK"].encode()
                in _engine_request(path, "GET", "/containers/json").read()
            ):
                return path
    raise OSError(errno.ENOENT, "the engine has no socket named docker.sock")


class HelperSession:
    """Answers the requests of one connection. Each reply is a series of frames, then a result."""

    def __init__(self, stream: FrameStream, secrets: dict[str, str]) -> None:
        self._stream, self._secrets, self._engine = stream, secrets, ""

    def run(self) -> None:
        with contextlib.suppress(EOFError, ConnectionError):
            while True:
                name, arguments = self._stream.receive()
                try:
                    result = {"value": getattr(self, "_do_" + name)(**arguments)}
                except (OSError, http.client.HTTPException) as exc:
                    result = {"error": str(exc)}
                self._stream.send_bytes(b"")
                self._stream.send(result)

    def _request(self, method: str, target: str, body: Json = None) -> Any:  # noqa: ANN401
        self._engine = self._engine or _find_engine()
        response = _engine_request(self._engine, method, target, body)
        if response.status >= 400 and (response.status, method) != (404, "GET"):
            raise OSError(response.read().decode(errors="replace").strip())
        return response

    def _do_engine(self, method: str, target: str, body: Json) -> Json:
        response = self._request(method, target, body)
        return None if response.status == 404 else json.loads(response.read() or "null")

    def _do_download(self, target: str) -> None:
        response = self._request("GET", target)
        for data in iter(lambda: response.read(1 << 20), b""):
            self._stream.send_bytes(data)

    def _do_secret(self, name: str) -> str:
        return self._secrets[name]

    def _do_measure(self, path: str, *, size: bool, is_volume: bool = False) -> Json:
        return _measure(Path(path), size=size, is_volume=is_volume)

    def _do_status(self, path: str) -> Json:
        real = Path(path).resolve()
        return _describe(real, real.stat(), digests=False) if real.exists() else None

    def _do_scan(self, path: str, *, digests: bool, without: list[str]) -> None:
        root, batch = Path(path).resolve(), {}
        first_names: dict[tuple[int, int], str] = {}
        for name, status in _walk(root, without):
            first = name
            if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
                first = first_names.setdefault((status.st_dev, status.st_ino), name)
            with contextlib.suppress(FileNotFoundError):
                batch[name] = (
                    _describe(root / name, status, digests=digests)
                    if first == name
                    else {"link": first}
                )
            if len(batch) == _ENTRIES_PER_FRAME:
                self._stream.send(batch)
                batch = {}
        self._stream.send(batch)

    def _do_read(self, path: str, entries: Json) -> None:
        root = Path(path).resolve()
        for name, entry in entries.items():
            self._stream.send([name, entry])
            if "size" in entry:
                with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                    for offset, data in _blocks(root / name):
                        self._stream.send_bytes(offset.to_bytes(8, "big") + data)
                self._stream.send_bytes(b".")

    def _do_write(self, path: str, remove: list[str]) -> None:
        root, frames, folders = Path(path).resolve(), self._stream.series(), []
        try:
            root.parent.mkdir(parents=True, exist_ok=True)
            for name in remove:
                _remove(_inside(root, name))
            for name, entry in map(json.loads, frames):
                _write_entry(root, name, entry, frames)
                if stat.S_ISDIR(entry.get("mode", 0)):
                    folders.append((root / name, entry))
        finally:
            for _ in frames:  # the sender reads the error after its last frame
                pass
        for folder, entry in reversed(folders):
            _set_status(folder, entry)

    def _do_flush(self) -> None:
        os.sync()

    def _do_mirror(self, path: str, to: str) -> None:
        """Replace the content of ``to`` by a copy of ``path``, or by nothing."""
        source, target = path and Path(path).resolve(strict=True), Path(to).resolve()
        for name, _ in reversed(list(_walk(target))[1:]):
            with contextlib.suppress(OSError):  # a mount point stays, without its content
                _remove(target / name)
        if source:
            command = ["/bin/cp", "-aT", str(source), str(target)]
            done = subprocess.run(command, capture_output=True, check=False)  # noqa: S603
            if done.returncode:
                raise OSError(done.stderr.decode(errors="replace").partition("\n")[0])
        os.sync()


# --- entry points -------------------------------------------------------------------------------


def _enter_host() -> None:
    os.chroot(HOST)
    os.chdir("/")
    _MOUNTS.extend(Path("/proc/self/mounts").read_text(errors="replace").splitlines())


def _tls(*, serves: bool) -> ssl.SSLContext:
    """A context that accepts only peers with the certificate of this run."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if serves else ssl.PROTOCOL_TLS_CLIENT)
    certificate = f"{SECRETS}/{CERTIFICATE}"
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(certificate)
    context.load_verify_locations(certificate)
    return context


def _accept(address: str) -> Iterator[socket.socket]:
    with socket.socket() as listener:
        listener.bind((address, PORT))
        listener.listen()
        listener.settimeout(_WAIT)
        while True:
            yield listener.accept()[0]


def _listen() -> None:
    """Accept the TLS connection of the relay task, and answer the requests that it forwards."""
    context = _tls(serves=True)
    _enter_host()
    for plain in _accept(""):
        with contextlib.suppress(OSError), context.wrap_socket(plain, server_side=True) as tls:
            HelperSession(FrameStream(tls.makefile("rb"), tls.makefile("wb")), {}).run()
            return


def _connect(address: str) -> socket.socket:
    for _ in range(40):  # the task may not listen yet
        with contextlib.suppress(OSError):
            return socket.create_connection((address, PORT), timeout=1)
        time.sleep(0.5)
    return socket.create_connection((address, PORT), timeout=1)


def _relay(address: str, client: FrameStream) -> None:
    """Pass the requests of the client to the task of another node, and its replies back."""
    plain = _connect(address)
    plain.settimeout(None)
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, 10),
        (socket.TCP_KEEPINTVL, 5),
        (socket.TCP_NODELAY, 1),
    ):
        plain.setsockopt(socket.IPPROTO_TCP, option, value)
    tls = _tls(serves=False).wrap_socket(plain)
    node = FrameStream(tls.makefile("rb"), tls.makefile("wb"))
    with contextlib.suppress(EOFError):
        while True:
            request = client.receive()
            node.send(request)
            if request[0] == "write":
                node.send_series(client.series())
            client.send_series(node.series())
            client.send_bytes(node.receive_bytes())


def main(mode: str, address: str = "") -> None:
    """Run as a task (``listen``, ``wait``), or serve the client on stdin (``serve``, ``relay``)."""
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    client = FrameStream(sys.stdin.buffer, sys.stdout.buffer)
    if mode == "listen":
        _listen()
    elif mode == "wait":
        next(_accept("127.0.0.1")).recv(1)
    elif mode == "relay":
        _relay(address, client)
    else:
        files = Path(SECRETS).glob("*")
        secrets = {f.name: base64.b64encode(f.read_bytes()).decode() for f in files if f.is_file()}
        with _connect("127.0.0.1"):  # the task ends with this connection
            _enter_host()
            HelperSession(client, secrets).run()


if __name__ == "__main__":
    main(*sys.argv[1:])
