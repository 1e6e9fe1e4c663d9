"""Injects and heals random faults in a cluster, and logs each step.

A step's choices depend only on the seed, the round and the step's number, so a seed repeats them.
Their effects depend on the machine's timing.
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

#: The probability that a step heals a fault, if one is active.
MENDING: Final = 0.45

#: Seconds for which a healed fault still excuses failures, until its nodes are trusted again.
ECHO: Final = 12.0

#: Faults that end no container on their host.
SPARING: Final = frozenset(
    {
        *("cut", "split", "deafen", "close", "mute", "freeze", "freeze-daemon"),
        *("kill-daemon", "stop-daemon", "kill-leader", "bounce"),
        *("kill-resolver", "wreck-rules", "wreck-links", "shift-clock"),
    }
)

#: The prefix of the log line for a fault that could not be injected.
NOT_DONE: Final = "not done"

#: Timeout in seconds for healing all faults: a rolled-back manager takes several steps.
MENDED_WITHIN: Final = 3 * PATIENCE

#: Heals a fault; returned text is logged. Raises Refused or SwarmletError to be retried.
Undo = Callable[[], object]


class Refused(SwarmletError):
    """A step could not be done now, for the reason given."""


class Broken(NamedTuple):
    """An injected fault: its description, and the function that heals it, if it needs one."""

    what: str
    undo: Undo | None = None
    #: Whether healing needs working managers.
    asks: bool = False
    #: Hosts that may be declared down meanwhile; None means the faulted host.
    silenced: Collection[str] | None = None
    #: Tasks that must survive the fault.
    spared: Collection[str] = ()


#: Injects a fault on a host, with random choices. Raises Refused or SwarmletError.
Fault = Callable[[Cluster, str, random.Random], Broken]


class Event(NamedTuple):
    """A fault with the times at which it was injected and healed."""

    kind: str
    host: str
    began: float
    broken: Broken
    ended: float = math.inf

    @property
    def name(self) -> str:
        return f"{self.kind} {self.host}"

    def may_explain(self, at: float) -> bool:
        """Whether this fault may explain a failure at time ``at``."""
        return self.began <= at <= self.ended + ECHO


class Monkey:
    """Injects or heals one random fault in each step."""

    def __init__(self, cluster: Cluster, seed: int = SEED) -> None:
        self._cluster = cluster
        self._seed = seed
        self._round = self._step = 0
        self.began = time.monotonic()
        self._broken: dict[str, Event] = {}
        self.events: list[Event] = []
        self.lines: list[str] = []

    @property
    def story(self) -> str:
        """The log of all steps, preceded by the seed that repeats them."""
        return "\n".join([f"SWARMLET_CHAOS_SEED={self._seed}", *self.lines])

    def say(self, text: str) -> None:
        """Log a line, with the seconds since the start and the UTC time."""
        now = time.strftime("%H:%M:%S", time.gmtime())
        self.lines.append(f"{time.monotonic() - self.began:7.1f} {now} {text}")
        sys.stdout.write(f"{self.lines[-1]}\n")
        sys.stdout.flush()

    @property
    def done(self) -> Counter[str]:
        """How often each kind of fault was injected and healed."""
        return Counter(e.kind for e in self.events if not e.broken.what.startswith(NOT_DONE))

    def act(self, faults: Mapping[str, Fault], exempt: Mapping[str, Collection[str]]) -> None:
        """Inject or heal one fault; both are about equally likely.

        ``exempt`` maps a kind of fault to the hosts that it must not hit.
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
        """Try to heal a fault; returns whether that succeeded."""
        event = self._broken[name]
        assert event.broken.undo is not None
        self.say(f"mend {name}")
        try:
            outcome = event.broken.undo()
        except SwarmletError as exc:
            self.say(f"  {NOT_DONE}: {exc}")
            time.sleep(1.0)  # pause before the retry
            return False
        if isinstance(outcome, str):
            self.say(f"  {outcome}")
        del self._broken[name]
        self.events.append(event._replace(ended=time.monotonic()))
        return True

    def mend_all(self) -> None:
        """Heal all faults, those of hosts and links first, and begin the next round."""
        self.say("mend all")
        self._round, self._step = self._round + 1, 0
        eventually(self._mend_each, "all is mended", within=MENDED_WITHIN, seen=lambda: self.story)
        self._cluster.wait_connected()

    def _mend_each(self) -> bool:
        """Try once to heal each fault, since one may block another; returns whether all are."""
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
        """Return the names of the faults that may explain a failure at time ``at``."""
        return {event.name for event in self._at(at)}

    def silenced(self, host: str, at: float) -> bool:
        """Whether a fault justified declaring the host down at time ``at``."""
        return any(
            host == event.host if event.broken.silenced is None else host in event.broken.silenced
            for event in self._at(at)
        )

    def ended_tasks(self, host: str, *, since: float, until: float) -> bool:
        """Whether a fault may have ended tasks of a host between two times."""
        return any(
            event.host == host and event.kind not in SPARING
            for event in (*self.events, *self._broken.values())
            if event.began <= until and since <= event.ended + ECHO
        )

    def _at(self, at: float) -> list[Event]:
        return [event for event in (*self.events, *self._broken.values()) if event.may_explain(at)]


def call_api(act: Callable[[], object]) -> None:
    """Make an API call, and turn its errors into Refused."""
    try:
        act()
    except (RemoteError, DaemonUnreachable) as exc:
        raise Refused(exc.message) from exc
