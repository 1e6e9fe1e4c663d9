"""The application's clients, outside the machines."""

import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from scripts.booted_machines import steps
from scripts.booted_machines.machine import Machine

_CURL: Final = ("curl", "-q", "--fail", "--silent", "--show-error", "--no-buffer", "--noproxy", "*")

#: Seconds between two requests of a steady client, and for the answer to one.
_PAUSE: Final = 0.5
_ANSWER_WITHIN: Final = 30


class Entrance(NamedTuple):
    """A way to a service through one node, with the options that curl needs for it."""

    name: str
    url: str
    options: tuple[str, ...] = ()

    def get(self, path: str = "/") -> str:
        """Send one request on a new connection. Raises StepFailed."""
        return steps.run(*_CURL, *self.options, "-m", str(_ANSWER_WITHIN), self.url + path)

    def begin_long_request(self, node: str) -> "subprocess.Popen[str]":
        """Begin requests of a minute until the task on ``node`` gets one. Raises StepFailed."""
        command = [*_CURL, *self.options, "-m", "300", f"{self.url}/cgi-bin/long"]
        for _ in range(20):
            curl = subprocess.Popen(
                command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
            assert curl.stdout is not None
            if curl.stdout.readline().strip() == node:
                return curl
            curl.kill()
            curl.communicate()
        raise steps.StepFailed(f"{self.name} leads no request to {node}")


def web_entrances(machine: Machine) -> list[Entrance]:
    options = ("--insecure", "--resolve", f"web.localhost:443:{machine.address}")
    return [
        Entrance(f"the port of {machine.name}", f"http://{machine.address}:8080"),
        Entrance(f"the route of {machine.name}", "https://web.localhost", options),
    ]


def database(machine: Machine) -> Entrance:
    return Entrance(f"the database's port of {machine.name}", f"http://{machine.address}:8081")


class Tally(NamedTuple):
    """The answers that a client got, and the time and reason of each failure."""

    answers: list[str]
    failures: list[str]

    def __str__(self) -> str:
        total = len(self.answers) + len(self.failures)
        return "\n".join([f"{len(self.failures)} of {total} failed", *self.failures[:10]])


@contextmanager
def steady_client(request: Callable[[], str]) -> Iterator[Tally]:
    """Repeat a request during the block."""
    tally, has_ended = Tally([], []), threading.Event()

    def repeat() -> None:
        while not has_ended.wait(_PAUSE):
            sent_at = time.strftime("%H:%M:%S")
            try:
                tally.answers.append(request())
            except steps.StepFailed as error:
                tally.failures.append(f"{sent_at} {error}")

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield tally
    finally:
        has_ended.set()
        thread.join()
