"""A stack with unpacked secrets, a volume that is filled from one, subpaths and an anchor."""

import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from swarmlet.model.file_archives import ArchiveEntry, EntryKind, pack_archive
from swarmlet.model.volumes.anchors import anchor_of

from tests.e2e.cluster import FOREVER, IMAGE, Cluster, eventually

#: The image of the stack: it runs as ``app``, which only its own /etc/passwd knows.
OF_APP = "mounts:app"


def folder(path: str = "", mode: int = 0o755) -> ArchiveEntry:
    return ArchiveEntry(tuple(Path(path).parts), EntryKind.FOLDER, mode, 501, 20)


def file(path: str, text: str, mode: int = 0o644) -> ArchiveEntry:
    return ArchiveEntry(tuple(Path(path).parts), EntryKind.FILE, mode, 501, 20, text.encode())


class Stack:
    def __init__(self, cluster: Cluster, work: Path) -> None:
        self.cluster = cluster
        self.work = work
        self.host_folder = work / "of" / "host"

    def deploy(self, version: str) -> str:
        """Deploy with files that have this content; returns what the command printed."""
        archives = {
            "conf": [
                folder(),
                folder("inner"),
                file("empty", ""),
                file("key", "secret", 0o600),
                file("run", "#!/bin/sh\necho ran", 0o4755),
                ArchiveEntry(("link",), EntryKind.LINK, 0o777, data=b"key"),
            ],
            "data": [folder(mode=0o750), *(file(name, version) for name in ("a", "b", "one"))],
            "one": [file("", version)],
        }
        for name, entries in archives.items():
            (self.work / name).write_bytes(pack_archive(entries))
        anchor = anchor_of(str(self.host_folder))
        common = {"image": OF_APP, "command": FOREVER, "stop_grace_period": "0s"}
        at_once = {"update_config": {"monitor": "1ms"}}
        stack = {
            "services": {
                "app": common
                | {
                    "volumes": ["data:/data", "inner:/home/inner"],
                    "secrets": [_unpacked("conf", "/home"), _unpacked("data", "/data")],
                    "deploy": at_once,
                },
                "part": common
                | {
                    "volumes": [
                        _subpath("one", "/etc/one"),
                        _subpath("new/folder", "/part"),
                        {
                            "type": "bind",
                            "source": str(self.host_folder),
                            "target": "/host",
                            "bind": {"create_host_path": True},
                        },
                        f"{anchor.key}:{anchor.target}:ro,nocopy",
                    ],
                    "secrets": [_unpacked("one", "/etc/one")],
                    "deploy": at_once | {"x-swarmlet": {"volumes": {"policy": "stay"}}},
                },
            },
            "volumes": {"data": {}, "inner": {}, anchor.key: {}},
            "secrets": {name: {"file": str(self.work / name)} for name in archives},
        }
        (self.work / "stack.yml").write_text(json.dumps(stack))
        words = ("stack", "deploy", "--resolve-image=never", "-c", str(self.work / "stack.yml"))
        done = self.cluster.swarmlet("m1", *words, "--timeout=45s", "files")
        return done.stdout + done.stderr

    def inside(self, service: str, script: str, user: str = "") -> str:
        (container,) = self.cluster.wait_containers(f"files_{service}", 1)
        words = ("exec", f"--user={user}", container["Id"], "sh", "-c", script)
        done = self.cluster.engine(container["Host"], *words, check=False)
        return (done.stdout + done.stderr).strip()

    def check_what_containers_see(self) -> None:
        assert self.inside("app", "ls -A /home").split() == ["empty", "inner", "key", "link", "run"]
        assert self.inside("app", "/home/run; cat /home/link /home/empty") == "ran\nsecret"
        assert self.inside("app", "stat -c %a:%u:%g /home/key /home/run").split() == [
            "600:1234:99",
            "755:1234:99",
        ]
        assert "Read-only" in self.inside("app", "touch /home/new")

        assert self.inside("app", "ls -A /data").split() == ["a", "b", "new", "one"]
        assert self.inside("app", "stat -c %a:%u /data") == "750:1234"
        assert self.inside("part", "echo x >/part/x; echo y >>/etc/one; ls -A /part") == "x"
        assert self.inside("app", "cat /data/new/folder/x /data/one") == "x\n1y"
        # The rest of the volume is out of reach, although the engine counts it as mounted.
        assert not self.inside("part", "find /dev -name one", user="0")
        (part,) = self.cluster.containers("files_part")
        assert any(m.get("Name") == "files_data" and m["RW"] for m in part["Mounts"])
        assert self.host_folder.is_dir()


def _unpacked(source: str, target: str) -> dict[str, object]:
    return {"source": source, "target": target, "unpack": True}


def _subpath(subpath: str, target: str) -> dict[str, object]:
    return {"type": "volume", "source": "data", "target": target, "volume": {"subpath": subpath}}


def make_image(cluster: Cluster, host: str) -> None:
    script = (
        "mkdir -p /home /data; : >/home/own; : >/data/own; echo app:x:1234:99::/: >>/etc/passwd"
    )
    cluster.engine(host, "run", "--network=none", "--name=draft", IMAGE, "sh", "-c", script)
    cluster.engine(host, "commit", "--change=USER app", "--change=VOLUME /data", "draft", OF_APP)
    cluster.engine(host, "rm", "draft")


@contextmanager
def deployed(cluster: Cluster, host: str) -> Iterator[Stack]:
    """The stack on one host, with files of version 1."""
    make_image(cluster, host)
    others = [name for name in cluster.hosts if name != host]
    for name in others:
        cluster.docker("m1", "node", "update", "--availability=pause", name)
    with tempfile.TemporaryDirectory() as work:
        stack = Stack(cluster, Path(work))
        try:
            stack.deploy("1")
            cluster.reset_nodes()
            yield stack
        finally:
            cluster.swarmlet("m1", "stack", "rm", "--volumes", "--yes", "files", check=False)
    left = cluster.playground.layout.host(host).run_dir / "swarmlet.mounts"
    eventually(lambda: not any(left.glob("*")), "nothing is mounted any more")
