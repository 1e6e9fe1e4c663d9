"""The entry point of ``swarmlet``: it handles Ctrl-C before anything else is imported.

Imports take most of a short command's time, and :func:`swarmlet.cli.main.run` can only catch an
interrupt that comes after them.
"""

from __future__ import annotations  # so that an old Python gets as far as its error message

import gc
import os
import signal
import sys
from collections.abc import Callable
from types import FrameType

#: 128 and the signal's number, as shells have it.
INTERRUPTED = 130

#: New objects between two garbage collections. Imports make many objects and no garbage.
GC_THRESHOLD = 300_000


def main() -> None:
    _refuse_unfit_computer()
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


def _refuse_unfit_computer() -> None:
    """Exit with advice on a computer that cannot run swarmlet.

    Otherwise an import would fail there, which would look like a bug.
    """
    if sys.platform == "win32":
        sys.exit(
            "error: swarmlet does not run on Windows itself; run wsl --install, and install "
            "swarmlet inside WSL"
        )
    if sys.version_info < (3, 11):  # noqa: UP036 - a checkout can be run by any Python
        version = ".".join(map(str, sys.version_info[:2]))
        sys.exit(
            f"error: swarmlet needs Python 3.11 or later, but this is {version}; install a later "
            "Python, and install swarmlet with it"
        )


def _load_and_run() -> None:
    gc.set_threshold(GC_THRESHOLD)
    _prepare_streams()
    run = _load(sys.argv[1:])
    if signal.getsignal(signal.SIGINT) is _leave:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        run()
    finally:
        gc.freeze()  # spares the interpreter its collections at exit


def _load(args: list[str]) -> Callable[[], object]:
    """Import the code for a command line, and return the function that runs it and exits."""
    if args[:1] == ["daemon"] and "_SWARMLET_COMPLETE" not in os.environ:
        return lambda: _run_daemon(args[1:])
    if args[-1:] == ["dial-stdio"] and "_SWARMLET_COMPLETE" not in os.environ:
        return lambda: _run_relay(args)
    from swarmlet.cli.main import main as run  # noqa: PLC0415

    return run


def _run_daemon(args: list[str]) -> None:
    """Run the daemon, or leave its help and its usage errors to the command line."""
    from swarmlet.daemon_command import serve_if_valid  # noqa: PLC0415

    serve_if_valid(args)
    from swarmlet.cli.main import main as run  # noqa: PLC0415

    run()


def _run_relay(args: list[str]) -> None:
    """Relay the daemon's socket for ssh without loading the whole command line.

    That is loaded only if a context must be read, or an error reported.
    """
    from swarmlet.client.stdio import relay_if_plain  # noqa: PLC0415

    relay_if_plain(args)
    from swarmlet.cli.main import main as run  # noqa: PLC0415

    run()


def _prepare_streams() -> None:
    """Open /dev/null for streams that the shell closed (``<&-``), and replace ASCII by UTF-8."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        stream = getattr(sys, name)
        if stream is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115, PTH123 - until the end
        elif mode == "w" and stream.encoding == "ascii":
            stream.reconfigure(encoding="utf-8", errors="replace")


def _leave(_signal: int, _frame: FrameType | None) -> None:
    """Exit at once on Ctrl-C during the imports, when there is nothing to clean up."""
    os._exit(INTERRUPTED)


if __name__ == "__main__":
    main()
