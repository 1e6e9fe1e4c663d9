"""Breaks and mends a cluster at random, by a seed, and tells what it did and when.

The choices of each step depend on the seed and the step's number alone, so a seed repeats them;
what comes of them depends on the timing of the machine.
"""

import math
import os
import random
import sys
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from swarmlet.client import DaemonUnreachable, RemoteError
from swarmlet.errors import SwarmletError

from tests.e2e.cluster import Cluster, eventually

#: The first minute of seed 328 has many kinds of faults.
SEED: Final = int(os.environ.get("SWARMLET_CHAOS_SEED", "0")) or (
    random.randrange(1, 1_000_000) if "SWARMLET_CHAOS_SECONDS" in os.environ else 328
)

#: Of this share of steps something is mended, if there is something.
MENDING: Final = 0.45

#: Seconds for which what is mended still excuses failures: until its nodes are trusted again.
ECHO: Final = 12.0

#: What ends no container of its host.
SPARING: Final = frozenset(
    {
        *("cut", "split", "deafen", "close", "mute", "freeze", "freeze-daemon"),
        *("kill-daemon", "stop-daemon", "kill-leader", "bounce"),
        *("kill-resolver", "wreck-rules", "wreck-links"),
    }
)

Undo = Callable[[], object]


class Refused(Exception):
    """A step could not be done now, for the reason given."""


class Broken(NamedTuple):
    """What was done, and what mends it (nothing, if it needs no mending)."""

    what: str
    undo: Undo | None = None
    #: Whether managers mend it, so that they must be well first.
    asks: bool = False
    #: Hosts that others may call down meanwhile; None: the one that it is done to.
    silenced: Collection[str] | None = None
    #: Tasks that must outlive it.
    spared: Collection[str] = ()


#: Breaks something on a host, by the choices of a generator. Raises Refused or SwarmletError.
Fault = Callable[[Cluster, str, random.Random], Broken]


class Event(NamedTuple):
    """When something was broken and when it was mended (the same, if at once)."""

    kind: str
    host: str
    began: float
    broken: Broken
    ended: float = math.inf

    @property
    def name(self) -> str:
        return f"{self.kind} {self.host}"

    def may_explain(self, at: float) -> bool:
        """Whether it may be why something was wrong at a time."""
        return self.began <= at <= self.ended + ECHO


class Monkey:
    """Does one thing after the other."""

    def __init__(self, cluster: Cluster, faults: Mapping[str, Fault], seed: int = SEED) -> None:
        self._cluster = cluster
        self._faults = faults
        self._seed = seed
        self._step = 0
        self.began = time.monotonic()
        self._broken: dict[str, Event] = {}
        self.events: list[Event] = []
        self.told: list[str] = []

    @property
    def story(self) -> str:
        """What was done, one a line, with how to do it again."""
        return "\n".join([f"SWARMLET_CHAOS_SEED={self._seed}", *self.told])

    def say(self, text: str) -> None:
        """Tell it, with the time since the start and the one that logs show."""
        now = time.strftime("%H:%M:%S", time.gmtime())
        self.told.append(f"{time.monotonic() - self.began:7.1f} {now} {text}")
        sys.stdout.write(f"{self.told[-1]}\n")
        sys.stdout.flush()

    def act(self) -> None:
        """Do one thing; mending is about as likely as breaking."""
        self._step += 1
        rng = random.Random(f"{self._seed}/{self._step}")
        mends = rng.random() < MENDING
        kind = rng.choice(sorted(self._faults))
        host = rng.choice(self._cluster.hosts)
        if mends and self._broken:
            self._mend(rng.choice(sorted(self._broken)))
        else:
            self._break(kind, host, rng)
        time.sleep(rng.uniform(0.2, 2.5))  # faults that last a while; nothing is concluded from it

    def _break(self, kind: str, host: str, rng: random.Random) -> None:
        if f"{kind} {host}" in self._broken:
            return
        began = time.monotonic()
        self.say(f"{kind} {host}")
        try:
            broken = self._faults[kind](self._cluster, host, rng)
        except (Refused, SwarmletError) as exc:
            broken = Broken(f"not done: {exc}")
        if broken.what:
            self.say(f"  {broken.what}")
        event = Event(kind, host, began, broken)
        if broken.undo is None:
            self.events.append(event._replace(ended=time.monotonic()))
        else:
            self._broken[event.name] = event

    def _mend(self, name: str) -> bool:
        """Say whether it could be done."""
        event = self._broken[name]
        assert event.broken.undo is not None
        self.say(f"mend {name}")
        try:
            event.broken.undo()
        except (Refused, SwarmletError) as exc:
            self.say(f"  not done: {exc}")
            time.sleep(1.0)  # it is tried again, and said again
            return False
        del self._broken[name]
        self.events.append(event._replace(ended=time.monotonic()))
        return True

    def mend_all(self) -> None:
        """Plug in, switch on, then ask managers for the rest."""
        self.say("mend all")
        playground = self._cluster.playground
        for asks in (False, True):
            names = [name for name, one in self._broken.items() if one.broken.asks is asks]
            for name in names:
                eventually(partial(self._mend, name), f"{name} is mended", seen=lambda: self.story)
            if not asks:
                playground.heal()
                for host in playground.status():
                    with suppress(SwarmletError):  # it runs
                        playground.start(host.name)
        self._cluster.wait_connected()

    def culprits(self, at: float) -> set[str]:
        """What may excuse a failure at a time."""
        return {event.name for event in self._at(at)}

    def silenced(self, host: str, at: float) -> bool:
        """Whether others may have been right that a host was down."""
        return any(
            host == event.host if event.broken.silenced is None else host in event.broken.silenced
            for event in self._at(at)
        )

    def ended_tasks(self, host: str, *, since: float, until: float) -> bool:
        """Whether something may have ended tasks of a host between two times."""
        return any(
            event.host == host and event.kind not in SPARING
            for event in (*self.events, *self._broken.values())
            if event.began <= until and since <= event.ended + ECHO
        )

    def _at(self, at: float) -> list[Event]:
        return [one for one in (*self.events, *self._broken.values()) if one.may_explain(at)]


def asked(act: Callable[[], object]) -> None:
    """Call managers. Raises Refused when they do not do it."""
    try:
        act()
    except (RemoteError, DaemonUnreachable) as exc:
        raise Refused(exc.message) from exc
