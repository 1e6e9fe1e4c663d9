"""The daemon on a host of a playground, for :mod:`tests.forking`, with all that it may import."""

import importlib
import os
import pkgutil
import sys
from pathlib import Path

import swarmlet
from swarmlet import daemon_command

from tests.forking import join_namespace

NOT_IN_A_DAEMON = {"cli", "playground", "stack", "tui", "web", "__main__"}


def _import_all(package):
    for found in pkgutil.iter_modules(package.__path__):
        if found.name not in NOT_IN_A_DAEMON:
            module = importlib.import_module(f"{package.__name__}.{found.name}")
            if found.ispkg:
                _import_all(module)


_import_all(swarmlet)


def main(neighbour, cgroup, pidfile, folder, *options):
    """Run the daemon in a cgroup, and in the namespaces of the process ``neighbour``."""
    os.setsid()
    Path(cgroup, "cgroup.procs").write_text("0")
    for kind in ("net", "uts", "mnt"):
        join_namespace(f"/proc/{neighbour}/ns/{kind}")
    Path(pidfile).write_text(f"{os.getpid()}\n")
    os.chdir(folder)
    sys.stdout.reconfigure(line_buffering=True)
    daemon_command.serve_if_valid(list(options))
    raise ValueError(f"the daemon refuses its options or its settings: {options}")
