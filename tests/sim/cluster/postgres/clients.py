"""What the clients of a database are promised: the checks of promises 31 to 33.

They know only which server has acknowledged which commit, and which machines are at fault.
"""

import math
from itertools import count

import trio

#: Seconds for which a commit may wait for a receiver that is lost.
LONGEST_WAIT = 10.0


class Clients:
    """They reach every server that runs, wherever the cluster would send them."""

    def __init__(self, world) -> None:
        self.world = world
        self.numbers = count(1)
        self.acknowledged: set[int] = set()
        #: The server that has last begun to acknowledge commits, and since when it does.
        self.server = None
        self._since = -math.inf
        #: The servers that were that one before.
        self._former: set = set()
        #: The machines to which no client connects.
        self.avoided: set = set()
        #: The machine of each receiver, by the name that it gives to the server.
        self.receivers: dict[str, object] = {}
        self._managers: set = set()
        self._faults: object = None
        self._faults_changed_at = 0.0

    def on_acknowledged(self, server, commit) -> None:
        checks = self.world.checks
        if server in self._former:
            # An answer may be on its way during a failover, as in a machine that stands still.
            text = f"{server} acknowledges commit {commit.number} beside {self.server}"
            checks.require(commit.begun_at < self._since, 32, text)
        elif server is not self.server:
            self.world.note(server.machine, "the database takes commits", first=commit.number)
            if self.server and self.server.machine is not server.machine:
                self.world.counts["database on another node"] += 1
                self.world.counts["successor of a running database"] += self.server.state == "ready"
            self._former.add(self.server)
            self.server, self._since = server, trio.current_time()
        self.acknowledged.add(commit.number)
        if missing := self.acknowledged - self.server.data.rows:
            checks.fail(31, f"{self.server} lacks the commits {sorted(missing)}")

    def check_wait(self, server) -> None:
        """The time counts from the last begin or end of a fault, since each may cost its own."""
        machines, network, now = (
            self.world.machines.values(),
            self.world.network,
            trio.current_time(),
        )
        faults = [(m.is_up and m.process, m.is_running) for m in machines], set(network.cuts)
        if faults != self._faults:
            self._faults, self._faults_changed_at = faults, now
        self._managers = {m for m in machines if m.manager or (m in self._managers and not m.is_up)}
        if server.rejects_files:
            self._faults_changed_at = now  # it cannot be told to stop waiting
        if not server.waiting:
            return
        reached = {m for m in machines if m.is_up and network.connects(server.machine, m)}
        has_majority = 2 * len(reached & self._managers) > len(self._managers)
        # A node that cannot reach the leader counts as lost itself, whoever else it reaches.
        has_majority &= self.world.leader() in {None, *reached}
        may_go_on = server.machine in reached and (has_majority or len(machines) == 2)
        lost = {self.receivers.get(name) for name in server.awaited} - reached
        self.world.counts["commit waits for a lost copy"] += bool(lost and may_go_on)
        since = max(server.waiting[0].begun_at, self._faults_changed_at)
        if lost and may_go_on and now - since > LONGEST_WAIT:
            self.world.checks.fail(33, f"a commit of {server} still waits for {lost.pop()}")
