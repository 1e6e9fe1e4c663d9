"""The files of an engine's containers, as ``/containers/{id}/archive`` reads and writes them."""

import base64
import io
import json
import tarfile
from pathlib import Path

from tests.fakes.fake_engine import Refusal

#: The bits of Go's file modes.
_FOLDER = 1 << 31
_LINK = 1 << 27


class ContainerFiles:
    def __init__(self, root: Path) -> None:
        self._root = root.resolve()

    def folder(self, container: dict) -> Path:
        """The container's "/". Links in it must be relative."""
        folder = self._root / container["Id"]
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    def answer(self, container: dict, method: str, query: dict, body: bytes) -> tuple:
        """The status, the body and the headers of an answer. Raises Refusal."""
        root = self.folder(container)
        path = root / query["path"].lstrip("/")
        if not (path.exists() and path.resolve().is_relative_to(root)):
            raise Refusal(404, f"Could not find the file {query['path']} in {container['Id']}")
        if method == "HEAD":
            return 200, b"", ("X-Docker-Container-Path-Stat", _stat(path, root))
        if method == "PUT":
            _unpack(body, path)
            return 200, b""
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            for top in sorted(root.iterdir()) if path == root else [path]:
                tar.add(top, top.name)
        return 200, archive.getvalue()


def _stat(path: Path, root: Path) -> bytes:
    status = {"mode": _FOLDER if path.is_dir() else 0o644, "linkTarget": ""}
    if path.is_symlink():
        status = {"mode": _LINK, "linkTarget": f"/{path.resolve().relative_to(root)}"}
    status["size"] = path.lstat().st_size
    return base64.b64encode(json.dumps(status).encode())


def _unpack(archive: bytes, folder: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        for entry in tar:
            path = folder / entry.name
            if not path.resolve().is_relative_to(folder.resolve()):
                raise Refusal(400, f"{entry.name} is outside of the folder")
            if entry.isdir():
                path.mkdir(exist_ok=True)
            else:
                path.write_bytes(tar.extractfile(entry).read())
