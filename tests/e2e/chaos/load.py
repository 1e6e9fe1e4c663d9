"""Constant requests from inside and outside the networks, with a record of each outcome."""

import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from tests.e2e.chaos import peer
from tests.e2e.cluster import Cluster, eventually
from tests.e2e.crowd import Crowd

#: The folder in containers that has the client program and its result files.
FOLDER: Final = "/load"

#: Requests that containers send: to virtual addresses, for DNS names, and over UDP.
INSIDE: Final = (
    "http:web:80",
    "udp:web:9000",
    "http:names:80",
    "name:tasks.web",
    "name:names",
    "udp:echo:9000",
)

#: Published ports that the test requests on each node from outside.
PUBLISHED: Final = (("http", 8080), ("http", 8081), ("udp", 9000))

#: At most this many failures are listed individually.
NAMED: Final = 20

#: Outcomes of each request at each place that make up one round of checking.
CALM: Final = 3

#: At most this many rounds are tried until one has no failure.
LOOKS: Final = 3


class Note(NamedTuple):
    """The record of one request: its time, place, target, and ``ok`` or the error."""

    at: float
    place: str
    question: str
    outcome: str

    def __str__(self) -> str:
        return f"{self.at:.2f} {self.place} {self.question} {self.outcome}"


class Load(Crowd):
    """Clients in containers and outside of them. ``folder`` is mounted into the containers."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        super().__init__()
        self._cluster = cluster
        self._folder = folder
        self._notes: list[Note] = []
        self._offsets: dict[Path, int] = {}
        self._threads = [
            threading.Thread(target=self._ask_node, args=(host,)) for host in cluster.hosts
        ]
        program = folder / "peer.py"
        program.write_bytes(Path(peer.__file__).read_bytes())

    def notes(self) -> list[Note]:
        """Return the records of all requests so far."""
        for path in self._folder.glob("*.answers"):
            self._notes += self._new(path)
        return list(self._notes)

    def wait_calm(self) -> list[Note]:
        """Wait for a round of requests without failures; returns the last round's failures.

        On a busy machine a single request may time out, but a broken path fails in every round.
        """
        failed: list[Note] = []
        for _ in range(LOOKS):
            failed = self._look()
            if not failed:
                break
        return failed

    def _look(self) -> list[Note]:
        """Wait for new outcomes of all requests at all places; returns the failures."""
        began = time.monotonic()

        def everywhere() -> bool:
            counts = Counter((n.place, n.question) for n in self.notes() if n.at > began)
            return min(counts[key] for key in self._keys()) >= CALM

        def missing() -> object:
            counts = Counter((n.place, n.question) for n in self.notes() if n.at > began)
            return [key for key in self._keys() if counts[key] < CALM]

        eventually(everywhere, "everybody asked everything", seen=missing)
        return [n for n in self.notes() if n.at > began and n.outcome != "ok"]

    def _keys(self) -> Iterable[tuple[str, str]]:
        for host in self._cluster.hosts:
            yield from ((f"in {host}", question) for question in INSIDE)
            yield from ((f"at {host}", _published(kind, port)) for kind, port in PUBLISHED)

    def _ask_node(self, host: str) -> None:
        while True:
            for kind, port in PUBLISHED:
                address, began = self._cluster.address(host), time.monotonic()
                outcome = peer.ask(f"{kind}:{address}:{port}")
                self._notes.append(Note(began, f"at {host}", _published(kind, port), outcome))
                if self._stop.wait(peer.PAUSE):
                    return

    def _new(self, path: Path) -> list[Note]:
        """Read the complete lines that were appended to a result file since the last call."""
        with path.open() as file:
            file.seek(self._offsets.get(path, 0))
            lines = [line for line in file if line.endswith("\n")]
        self._offsets[path] = self._offsets.get(path, 0) + sum(map(len, lines))
        fields = [line.split() for line in lines]
        return [Note(float(f[0]), f"in {path.stem}", f[1], f[2]) for f in fields if len(f) == 3]


def _published(kind: str, port: int) -> str:
    return f"{kind}::{port}"


def program(folder: Path) -> list[str]:
    """Return ``service create`` options that mount this machine's Python into a container."""
    folders = [p for p in ("/usr", "/lib", "/lib64") if Path(p).is_dir()]
    if not Path(sys.base_prefix).is_relative_to("/usr"):
        folders.append(str(Path(sys.base_prefix).resolve()))
    mounts = [f"type=bind,source={Path(p).resolve()},target={p},readonly" for p in folders]
    mounts.append(f"type=bind,source={folder},target={FOLDER}")
    return [f"--mount={mount}" for mount in mounts]


def command(*words: str) -> tuple[str, ...]:
    """Return the container command that runs peer.py with the given arguments."""
    interpreter = str(Path(sys.executable).resolve())
    return (interpreter, "-E", "-s", "-S", f"{FOLDER}/peer.py", *words)


def summary(
    notes: list[Note],
    culprits: Callable[[float], set[str]],
    is_wish: Callable[[str], bool],
) -> str:
    """Summarise requests and failures, by target and by the fault that may explain them.

    Failures during nothing but API operations are listed, since those should cause none.
    """
    failed = [note for note in notes if note.outcome != "ok"]
    totals = Counter(note.question for note in notes)
    lines = [f"{len(notes)} answers, {len(failed)} failures"]
    for question, count in Counter(note.question for note in failed).most_common():
        lines.append(f"  {question}: {count} of {totals[question]}")
    blamed = Counter(name for note in failed for name in culprits(note.at))
    lines += [f"  while {name}: {count}" for name, count in blamed.most_common(12)]
    strange = [note for note in failed if all(map(is_wish, culprits(note.at)))]
    lines += [f"  only wishes: {note}, {sorted(culprits(note.at))}" for note in strange[:NAMED]]
    return "\n".join(lines)
