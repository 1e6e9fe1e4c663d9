"""The entry point of ``swarmlet``: it handles Ctrl-C before anything else is imported.

Imports take most of a short command's time, and :func:`swarmlet.cli.main.run` can only catch an
interrupt that comes after them.
"""

import gc
import os
import signal
import sys
from types import FrameType

#: 128 and the signal's number, as shells have it.
INTERRUPTED = 130

#: New objects between two garbage collections. Imports make many objects and no garbage.
GC_THRESHOLD = 300_000


def main() -> None:
    """Console entry point. Ends the process with the exit status of the command."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # nohup, or a shell's &
        _load_and_run()
        return
    signal.signal(signal.SIGINT, _leave)
    try:
        _load_and_run()
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # it is done; the rest is the interpreter's


def _load_and_run() -> None:
    gc.set_threshold(GC_THRESHOLD)
    from swarmlet.cli.main import main as run  # noqa: PLC0415 - the handler comes first

    if signal.getsignal(signal.SIGINT) is _leave:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if sys.argv[1:2] == ["daemon"]:
        # structlog imports rich if it can, which is a tenth of the start. The daemon never uses it.
        sys.modules["rich"] = None  # type: ignore[assignment]
    try:
        run()
    finally:
        gc.freeze()  # spares the interpreter its collections at exit


def _leave(_signal: int, _frame: FrameType | None) -> None:
    """Exit at once on Ctrl-C during the imports, when there is nothing to clean up."""
    os._exit(INTERRUPTED)


if __name__ == "__main__":
    main()
