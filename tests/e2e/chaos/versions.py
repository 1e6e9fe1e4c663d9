"""Hosts that run released code beside hosts that run today's."""

import random
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tests.e2e.chaos import faults, launcher
from tests.e2e.chaos.monkey import Broken, Refused
from tests.e2e.cluster import Cluster


class Versions:
    """Tracks which of the ``packages``, ordered from oldest to current, each host runs.

    The oldest release founds the cluster. The other hosts begin with each in turn, from today's.
    """

    def __init__(self, cluster: Cluster, packages: Sequence[Path]) -> None:
        self._cluster = cluster
        self._packages = packages
        self._today = len(packages) - 1
        self._installed: dict[str, int] = {}
        #: Managers cannot be downgraded below a version that all of them have run at once.
        self._oldest_for_managers = 0
        for number, host in enumerate(cluster.hosts):
            self._choose(host, -number % len(packages))

    def install(self, cluster: Cluster, host: str, rng: random.Random) -> Broken:
        """Upgrade or downgrade a host as docs/operating.md allows. Roles must not change."""
        faults.require(cluster, host, "running")
        oldest = self._oldest_for_managers if host in cluster.managers else 0
        others = set(range(oldest, self._today + 1)) - {self._installed[host]}
        if not others:
            raise Refused("there is no other version that it may run")
        self._restart_with(host, rng.choice(sorted(others)))
        return Broken(self._name(host))

    def downgrade(self, cluster: Cluster, host: str, rng: random.Random) -> Broken:
        """Put a worker back on an earlier release while the managers run the present code."""
        faults.require(cluster, host, "running")
        if not self._today:
            raise Refused("there is no release")
        if self._was_manager(host):
            raise Refused("it has the files of a manager")
        cluster.playground.stop_daemon(host)
        if not self._was_manager(host):  # a promotion may have been under way
            self._choose(host, rng.randrange(self._today))
        faults.try_to_start(cluster, host)
        return Broken(self._name(host), partial(self._upgrade, host))

    def upgrade_all(self) -> None:
        """Install today's code on one host after the other."""
        for host in self._cluster.hosts:
            self._upgrade(host)

    def runs_release(self, host: str) -> bool:
        """Whether a host has older code than today's."""
        return self._installed[host] != self._today

    def _was_manager(self, host: str) -> bool:
        return (self._cluster.playground.layout.host(host).state_dir / "raft.key").exists()

    def _upgrade(self, host: str) -> None:
        if self.runs_release(host):
            self._restart_with(host, self._today)

    def _restart_with(self, host: str, version: int) -> None:
        if self._cluster.playground.host(host).daemon_pid is not None:
            self._cluster.playground.stop_daemon(host)
        self._choose(host, version)
        common = min(self._installed[manager] for manager in self._cluster.managers)
        self._oldest_for_managers = max(self._oldest_for_managers, common)
        faults.start(self._cluster, host)

    def _choose(self, host: str, version: int) -> None:
        folder = self._cluster.playground.layout.host(host).data_dir
        (folder / launcher.CODE).write_text(str(self._packages[version]))
        self._installed[host] = version

    def _name(self, host: str) -> str:
        return self._packages[self._installed[host]].name if self.runs_release(host) else "today's"
