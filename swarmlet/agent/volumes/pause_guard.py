"""A program that freezes cgroups until its input ends or its time is up, then thaws them.

It outlives a daemon that crashes or hangs. Arguments: seconds, and each cgroup's ``freezer.state``
(v1) or ``cgroup.freeze`` (v2). Before it thaws, it ends its process group: those programs rely on
the pause.
"""

import os
import select
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

#: The exit status if the time was up.
EXPIRED = 3

_V1 = "freezer.state"

#: Seconds between two looks whether all processes have stopped.
_POLL = 0.01

#: v1 can stay at FREEZING if a process forks meanwhile. It gets a new try after so many seconds.
_FIRST_RETRY = 0.2


def thaw(freezer: Path) -> None:
    """Let the processes of a cgroup go on. One that is gone is fine."""
    with suppress(OSError):
        freezer.write_text("THAWED" if freezer.name == _V1 else "0")


def _freeze(freezer: Path) -> bool:
    """Returns whether all processes have stopped yet."""
    if freezer.name == _V1:
        freezer.write_text("FROZEN")
        return freezer.read_text().strip() == "FROZEN"
    freezer.write_text("1")
    return "frozen 1" in freezer.with_name("cgroup.events").read_text()


def _input_ends(within: float) -> bool:
    return bool(select.select([0], [], [], max(within, 0))[0])


def main(seconds: float, freezers: list[Path]) -> int:
    """Write one byte when all are frozen. Returns 0 if they were until the input ended."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    deadline = time.monotonic() + seconds
    try:
        for freezer in freezers:
            began_at, retry_after = time.monotonic(), _FIRST_RETRY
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
        os.killpg(os.getpid(), signal.SIGTERM)
        for freezer in freezers:
            thaw(freezer)


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1]), [Path(name) for name in sys.argv[2:]]))
