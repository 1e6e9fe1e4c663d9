"""Runs the swarmlet that is on the PYTHONPATH, and counts the calls of its event loop or command.

    python -P counted.py FILE ARGUMENT...

A command is counted from its start to its end, and a daemon from SIGUSR1 to SIGUSR2. The counts
are then written to FILE. This runs with any release, so it uses only swarmlet's entry point.
"""

import cProfile
import os
import signal
import sys


def save(profile: cProfile.Profile, file: str) -> None:
    """Stop counting, and write the number of modules and the calls of each function."""
    profile.disable()
    modules = len(sys.modules)
    import json  # noqa: PLC0415 - an earlier import would spare the command its own

    calls: dict[str, int] = {}
    for entry in profile.getstats():
        name = entry.code  # a text for a compiled function
        if not isinstance(name, str):
            name = f"{'/'.join(name.co_filename.split('/')[-2:])}: {name.co_qualname}"
        calls[name] = calls.get(name, 0) + entry.callcount
    profile.clear()
    with open(f"{file}.new", "w") as output:  # noqa: PTH123 - the same holds for pathlib
        json.dump({"modules": modules, "calls": calls}, output)
    os.replace(f"{file}.new", file)  # noqa: PTH105


def main() -> None:
    file = sys.argv.pop(1)
    sys.argv[0] = "swarmlet"
    profile = cProfile.Profile(subcalls=False)
    if sys.argv[1] == "daemon":
        signal.signal(signal.SIGUSR1, lambda *_: profile.enable())
        signal.signal(signal.SIGUSR2, lambda *_: save(profile, file))
    else:
        profile.enable()
    try:
        from swarmlet.__main__ import main as swarmlet  # noqa: PLC0415 - imports count too

        swarmlet()
    finally:
        save(profile, file)


if __name__ == "__main__":
    main()
