"""The command line, for :mod:`tests.forking`."""

import importlib
import pkgutil
import sys

from swarmlet import __main__, cli

for _module in pkgutil.walk_packages(cli.__path__, "swarmlet.cli."):
    if not _module.name.startswith(("swarmlet.cli.machines", "swarmlet.cli.swarm_import")):
        importlib.import_module(_module.name)


def main(*words):
    sys.argv = ["swarmlet", *words]
    __main__.main()
