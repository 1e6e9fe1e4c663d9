"""A program that freezes cgroups until its input ends or it times out, then thaws them.

It outlives a daemon that crashes or hangs. Arguments: seconds, and each cgroup's ``freezer.state``
(v1) or ``cgroup.freeze`` (v2).
"""

import os
import select
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

#: The exit status after a timeout.
EXPIRED = 3

_V1 = "freezer.state"

#: Seconds between checks whether all processes are frozen.
_POLL = 0.01

#: Seconds until a v1 freeze is retried: it can hang at FREEZING if a process forks meanwhile.
_FIRST_RETRY = 0.2


def thaw(freezer: Path) -> None:
    """Thaw a cgroup, unless it no longer exists."""
    with suppress(OSError):
        freezer.write_text("THAWED" if freezer.name == _V1 else "0")


def _freeze(freezer: Path) -> bool:
    """Request the freeze of a cgroup. Returns whether all its processes are frozen yet."""
    if freezer.name == _V1:
        freezer.write_text("FROZEN")
        return freezer.read_text().strip() == "FROZEN"
    freezer.write_text("1")
    return "frozen 1" in freezer.with_name("cgroup.events").read_text()


def _input_ends(within: float) -> bool:
    return bool(select.select([0], [], [], max(within, 0))[0])


def main(seconds: float, freezers: list[Path]) -> int:
    """Freeze the cgroups and write one byte. Returns 0 if the input ended before the timeout."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    deadline = time.monotonic() + seconds
    try:
        for freezer in freezers:
            began_at = time.monotonic()
            retry_after = _FIRST_RETRY
            while not _freeze(freezer):
                if freezer.name == _V1 and time.monotonic() > began_at + retry_after:
                    thaw(freezer)
                    retry_after *= 2
                if _input_ends(_POLL) or time.monotonic() > deadline:
                    return EXPIRED
        os.write(1, b"!")
        return 0 if _input_ends(deadline - time.monotonic()) else EXPIRED
    except OSError as exc:
        sys.exit(str(exc))
    finally:
        for freezer in freezers:
            thaw(freezer)


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1]), [Path(name) for name in sys.argv[2:]]))
