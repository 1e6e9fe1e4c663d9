"""Concurrent clients of shared registers, and a linearizability check of their history.

A register is a label of a secret or a config. No value is written twice.
"""

import base64
import itertools
import random
import threading
import time
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from swarmlet.client.api import Client, DaemonUnreachable, RemoteError
from swarmlet.model.json_types import Json

from tests.e2e.crowd import Crowd
from tests.sim.linearizable import INFINITY, Op, is_linearizable

#: The registers, by their paths.
KEYS: Final = ("/secrets/register", "/configs/register")

#: Bytes of the data of each. They are part of each write, so managers take snapshots in a long run.
BALLAST: Final = 8000

CLIENTS: Final = 4

#: All clients begin at multiples of so many seconds: calls are short, and would seldom overlap.
BEAT: Final = 0.5

#: Errors that promise that nothing was changed.
REFUSALS: Final = frozenset({"conflict", "not-found"})

#: A no-quorum error without these words also changed nothing. 0.2.0 and older omit them.
MAY_BE_MADE: Final = "may have been made"

#: Operations that are shown before the first one that no order explains.
SHOWN: Final = 12


class Registers(Crowd):
    """Client threads that update a register through one daemon and read it through another."""

    def __init__(self, daemons: Sequence[Client], seed: int) -> None:
        super().__init__()
        #: Whether all managers run today's code.
        self.are_upgraded = False
        self._history: list[Op] = []
        #: Writes that have begun and have no answer, by their values.
        self._unanswered: dict[int, Op] = {}
        self._lock = threading.Lock()
        self._daemons = daemons
        self._values = itertools.count(1)
        self._threads = [
            threading.Thread(target=self._run, args=(random.Random(f"{seed}/{number}"),))
            for number in range(CLIENTS)
        ]

    @property
    def history(self) -> list[Op]:
        """All operations so far, without reads that failed or were marked as possibly old."""
        with self._lock:
            return [*self._history, *self._unanswered.values()]

    def create(self) -> None:
        """Create the registers with the value 0."""
        data = base64.b64encode(bytes(BALLAST)).decode()
        for key in KEYS:
            kind, _, name = key.rpartition("/")
            begun = time.monotonic()
            body = {"Name": name, "Labels": {"value": "0"}, "Data": data}
            self._daemons[0].post(f"{kind}/create", body)
            self._history.append(Op(key, "write", 0, begun, time.monotonic()))

    def read(self, daemon: Client, key: str) -> Json | None:
        """Read a register's object; returns None if the read fails or is marked as stale."""
        stale_reasons: list[str] = []
        client = Client(daemon.path, timeout=daemon.timeout, on_stale=stale_reasons.append)
        begun = time.monotonic()
        try:
            register = client.find(key)
        except (RemoteError, DaemonUnreachable):
            return None
        if stale_reasons:
            return None
        value = _value_of(register) if register else None
        self._history.append(Op(key, "read", 0, begun, time.monotonic(), value))
        return register

    def write(self, daemon: Client, key: str, register: Json) -> None:
        """Write a new value, unless the register has changed since it was read.

        An acknowledged write is recorded as an addition, which is valid only on the value read.
        """
        value = next(self._values)
        spec = register["Spec"] | {"Labels": {"value": str(value)}}
        begun = time.monotonic()
        with self._lock:
            self._unanswered[value] = Op(key, "write", value, begun)
        try:
            daemon.post(f"{key}/update", spec, {"version": str(register["Version"]["Index"])})
        except (RemoteError, DaemonUnreachable) as exc:
            if not isinstance(exc, RemoteError) or not self._is_refusal(exc):
                return
            answered = Op(key, "refused", value, begun, time.monotonic())
        else:
            answered = Op(key, "add", value - _value_of(register), begun, time.monotonic(), value)
        with self._lock:
            del self._unanswered[value]
            self._history.append(answered)

    def _is_refusal(self, error: RemoteError) -> bool:
        if error.remote_code == "no-quorum":
            return self.are_upgraded and MAY_BE_MADE not in error.message
        return error.remote_code in REFUSALS

    def _run(self, rng: random.Random) -> None:
        while not self._stop.wait(BEAT - time.monotonic() % BEAT):
            key, (first, second) = rng.choice(KEYS), rng.sample(self._daemons, 2)
            if register := self.read(first, key):
                self.write(first, key, register)
                self.read(second, key)


def _value_of(register: Json) -> int:
    return int(register["Spec"]["Labels"]["value"])


def violations(history: Sequence[Op]) -> list[str]:
    """For each register whose history is not linearizable, the operations up to where it fails."""
    reports = []
    for key in sorted({op.key for op in history}):
        ops = [op for op in history if op.key == key]
        if _is_explained(ops, INFINITY):
            continue
        ends = sorted(op.done for op in ops)
        end = ends[bisect_left(ends, True, key=lambda end, ops=ops: not _is_explained(ops, end))]
        last = sorted((op for op in ops if op.begun <= end), key=lambda op: op.begun)[-SHOWN:]
        reports.append("\n  ".join([f"no order explains {key} at {end:.3f}:", *map(str, last)]))
    return reports


def _is_explained(ops: Sequence[Op], until: float) -> bool:
    """Whether the history up to the time ``until`` is linearizable.

    An unanswered write whose value was never read is left out: it explains nothing, and each one
    would double the search.
    """
    ops = [op for op in ops if op.kind != "refused"]
    answered = [op for op in ops if op.done <= until and op.done < INFINITY]
    seen = {op.result for op in answered if op.kind == "read"}
    unanswered = [
        replace(op, kind="write", value=op.result if op.kind == "add" else op.value, done=INFINITY)
        for op in ops
        if op.kind != "read" and (op.done > until or op.done == INFINITY)
    ]
    return is_linearizable(answered + [op for op in unanswered if op.value in seen])
