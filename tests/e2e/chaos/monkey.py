"""Breaks and mends a cluster at random, by a seed, and tells what it did and when.

The choices of each step depend on the seed, the round and the step's number alone, so a seed
repeats them; what comes of them depends on the timing of the machine.
"""

import math
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from swarmlet.client.api import DaemonUnreachable, RemoteError
from swarmlet.errors import SwarmletError

from tests.e2e.cluster import PATIENCE, Cluster, eventually

#: The short run of seed 54120 has a wrong clock, a full and an old disk, and a change of roles.
SEED: Final = int(os.environ.get("SWARMLET_CHAOS_SEED", "0")) or (
    random.randrange(1, 1_000_000) if "SWARMLET_CHAOS_SECONDS" in os.environ else 54120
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
        *("kill-resolver", "wreck-rules", "wreck-links", "shift-clock"),
    }
)

#: Begins the account of a fault that could not be brought about.
NOT_DONE: Final = "not done"

#: Seconds for all faults to be mended: a manager that was rolled back takes several steps.
MENDED_WITHIN: Final = 3 * PATIENCE

#: Mends a fault; text that it returns is told. Raises Refused or SwarmletError to be called again.
Undo = Callable[[], object]


class Refused(SwarmletError):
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

    def __init__(self, cluster: Cluster, seed: int = SEED) -> None:
        self._cluster = cluster
        self._seed = seed
        self._round = self._step = 0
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

    @property
    def done(self) -> Counter[str]:
        """How often each kind of fault was brought about, and mended."""
        return Counter(e.kind for e in self.events if not e.broken.what.startswith(NOT_DONE))

    def act(self, faults: Mapping[str, Fault], exempt: Mapping[str, Collection[str]]) -> None:
        """Do one thing; mending is about as likely as breaking.

        ``exempt`` has the hosts that a kind of fault leaves alone.
        """
        self._step += 1
        rng = random.Random(f"{self._seed}/{self._round}/{self._step}")
        mends = rng.random() < MENDING
        kind = rng.choice(sorted(faults))
        host = rng.choice(
            [name for name in self._cluster.hosts if name not in exempt.get(kind, ())]
        )
        if mends and self._broken:
            self._mend(rng.choice(sorted(self._broken)))
        else:
            self._break(kind, faults[kind], host, rng)
        time.sleep(rng.uniform(0.2, 2.5))  # faults that last a while; nothing is concluded from it

    def _break(self, kind: str, fault: Fault, host: str, rng: random.Random) -> None:
        if f"{kind} {host}" in self._broken:
            return
        began = time.monotonic()
        self.say(f"{kind} {host}")
        try:
            broken = fault(self._cluster, host, rng)
        except (SwarmletError, ProcessLookupError) as exc:  # a daemon may just have ended
            broken = Broken(f"{NOT_DONE}: {exc}")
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
            outcome = event.broken.undo()
        except SwarmletError as exc:
            self.say(f"  {NOT_DONE}: {exc}")
            time.sleep(1.0)  # it is tried again, and said again
            return False
        if isinstance(outcome, str):
            self.say(f"  {outcome}")
        del self._broken[name]
        self.events.append(event._replace(ended=time.monotonic()))
        return True

    def mend_all(self) -> None:
        """Plug in, switch on, then ask managers for the rest. The next round begins."""
        self.say("mend all")
        self._round, self._step = self._round + 1, 0
        eventually(self._mend_each, "all is mended", within=MENDED_WITHIN, seen=lambda: self.story)
        self._cluster.wait_connected()

    def _mend_each(self) -> bool:
        """Try each fault once, as one may keep another from being mended. Say if none is left."""
        playground = self._cluster.playground
        for name in [name for name, event in self._broken.items() if not event.broken.asks]:
            self._mend(name)
        playground.heal()
        for host in self._cluster.hosts:
            with suppress(SwarmletError):  # it runs
                playground.start(host)
        for name in [name for name, event in self._broken.items() if event.broken.asks]:
            self._mend(name)
        return not self._broken and all(host.state == "running" for host in playground.status())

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
