"""A client that creates, scales and removes services, and records acknowledged writes."""

import random
import threading
from collections.abc import Callable
from functools import partial
from typing import Final, Self

from swarmlet.client.api import Client, DaemonUnreachable, RemoteError
from swarmlet.model.json_types import Json

from tests.e2e.cluster import FOREVER, IMAGE, Cluster

#: The replica count that stands for a service that does not exist.
ABSENT: Final = -1

#: Names of the services that a writer makes begin with this.
PREFIX: Final = "written-"


class Writer:
    """Writes services sequentially, and tracks each service's possible replica counts.

    A service has one possible count after an acknowledged write, and more while outcomes are
    unknown. There are at most ``most`` services, with fewer than ``replicas`` each, in ``network``
    if it is given. ``pause`` is the seconds between two writes.
    """

    def __init__(
        self,
        cluster: Cluster,
        seed: int,
        *,
        most: int = 40,
        replicas: int = 5,
        network: str = "",
        pause: float = 0.3,
    ) -> None:
        self.may_be: dict[str, set[int]] = {}
        self.acknowledged = 0
        self._most = most
        self._replicas = replicas
        self._network = network
        self._pause = pause
        self._rng = random.Random(seed)
        self._clients = [Client(cluster.client(m).path, timeout=6) for m in cluster.managers]
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._number = 0
        #: Services that are gone or were never made. Others take their place.
        self._retired: set[str] = set()

    def __enter__(self) -> Self:
        self._stop.clear()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def wrong(self, services: list[Json]) -> dict[str, tuple[int, set[int]]]:
        """Return the services that contradict acknowledged writes: actual and allowed counts."""
        actual = {
            name: replicas_of(s) for s in services if (name := s["Spec"]["Name"]).startswith(PREFIX)
        }
        return {
            name: (actual.get(name, ABSENT), self.may_be.get(name, {ABSENT}))
            for name in self.may_be.keys() | actual.keys()
            if actual.get(name, ABSENT) not in self.may_be.get(name, {ABSENT})
        }

    def _run(self) -> None:
        while not self._stop.wait(self._pause):
            self._number += 1
            client = self._rng.choice(self._clients)
            known = sorted(self.may_be.keys() - self._retired)
            replicas = self._rng.randrange(self._replicas)
            if len(known) < 4 or (len(known) < self._most and self._rng.random() < 0.15):
                name = f"{PREFIX}{self._number}"
                self._write(name, replicas, partial(self._create, client))
            elif self._rng.random() < 0.7:
                self._write(self._rng.choice(known), replicas, partial(self._scale, client))
            else:
                self._write(self._rng.choice(known), ABSENT, partial(_remove, client))

    def _write(self, name: str, replicas: int, act: Callable[[str, int], bool]) -> None:
        before = self.may_be.get(name, {ABSENT})
        try:
            tried = act(name, replicas)
        except RemoteError as exc:
            if exc.status == 404:
                self._retired.add(name)
            if exc.status < 500:
                return  # refused: nothing changed
            self.may_be[name] = before | {replicas}
        except DaemonUnreachable:
            self.may_be[name] = before | {replicas}
        else:
            if tried:
                self.may_be[name] = {replicas}
                self.acknowledged += 1
                if replicas == ABSENT:
                    self._retired.add(name)

    def _create(self, client: Client, name: str, replicas: int) -> bool:
        client.post("/services/create", self._spec(name, replicas))
        return True

    def _scale(self, client: Client, name: str, replicas: int) -> bool:
        """Scale a service; returns False if the initial read failed, so nothing was written."""
        try:
            current = client.get(f"/services/{name}")
        except (RemoteError, DaemonUnreachable):
            return False
        version = {"version": str(current["Version"]["Index"])}
        client.post(f"/services/{current['ID']}/update", self._spec(name, replicas), version)
        return True

    def _spec(self, name: str, replicas: int) -> Json:
        return {
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": {"Image": IMAGE, "Args": list(FOREVER)},
                "RestartPolicy": {"Delay": 100_000_000},
                "Networks": [{"Target": self._network}] if self._network else [],
            },
            "Mode": {"Replicated": {"Replicas": replicas}},
        }


def _remove(client: Client, name: str, _replicas: int) -> bool:
    client.call("DELETE", f"/services/{name}")
    return True


def replicas_of(service: Json) -> int:
    return int(service["Spec"]["Mode"]["Replicated"]["Replicas"])
