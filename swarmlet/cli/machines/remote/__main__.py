"""Answers the client's requests: lines of JSON on stdin, so that no token is in an argument."""

import json
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from swarmlet.cli.machines.remote import node, ports, traffic, versions
from swarmlet.cli.machines.ssh import MARK
from swarmlet.errors import SwarmletError

_OPERATIONS: Final[Mapping[str, Callable[..., object]]] = {
    "check": node.check,
    "install_packages": node.install_packages,
    "activate": node.activate,
    "set_damaged_state_aside": node.set_damaged_state_aside,
    "uninstall": node.uninstall,
    "call_api": node.call_api,
    "listen": ports.listen,
    "probe": ports.probe,
    "stop_listening": ports.stop_listening,
    "connect": ports.connect,
    "prepare_task": traffic.prepare_task,
    "visit": traffic.visit,
    "clean_up": traffic.clean_up,
    "prune": versions.prune,
}


def _reply(**message: object) -> None:
    sys.stdout.write(f"\n{MARK} {msgspec.json.encode(message).decode()}\n")
    sys.stdout.flush()


def main() -> None:
    """Serve requests until stdin ends. New files that were not put to use are removed again."""
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    try:
        _reply(result=None)
        for line in sys.stdin:
            request = json.loads(line)
            try:
                _reply(result=_OPERATIONS[request["operation"]](**request["arguments"]))
            except SwarmletError as error:
                _reply(error=error.message, why=error.why, advice=error.advice)
            except OSError as exc:
                _reply(error=str(exc), advice="correct that, then repeat the command")
    finally:
        with suppress(SwarmletError):
            traffic.clean_up()
        if sys.argv[1] == "new":
            with suppress(OSError):
                versions.discard_if_unused()


if __name__ == "__main__":
    main()
