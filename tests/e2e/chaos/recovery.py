"""What an operator does for a host that booted from an old copy of its disk (docs/recovery.md)."""

import shutil
from pathlib import Path

from swarmlet.client import Client, Json

from tests.e2e.chaos import faults, ledger, wishes
from tests.e2e.chaos.monkey import Refused
from tests.e2e.cluster import Cluster


def is_advice_to_join_again(line: str) -> bool:
    """Whether a line of a log says that the daemon stops, and that its node must join again."""
    return " fatal " in line and "join again" in line


def node_id_of(cluster: Cluster, host: str) -> str:
    """The node that a host is now, "" for none."""
    return cluster.client(host, timeout=wishes.ANSWER).node_id()


def empty(folder: Path) -> None:
    """Remove all that is in a folder; it is a mount point itself."""
    for path in folder.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


class Operator:
    """Looks after a host that was the node ``node_id`` and is about to boot from an old copy."""

    def __init__(self, cluster: Cluster, host: str, node_id: str) -> None:
        self._cluster = cluster
        self._host = host
        self._node_id = node_id
        self._log_start = len(cluster.log(host))
        self._is_emptied = False

    def recover(self) -> str:
        """Go on as far as possible, and say how it ended. Raises Refused or SwarmletError before.

        A worker catches up, and so may a manager after an election. One that stops is replaced.
        """
        log = self._cluster.log(self._host)[self._log_start :]
        if any(map(is_advice_to_join_again, log.splitlines())):
            self._replace()
            return "it stopped with advice, and has joined again as a new node"
        faults.start(self._cluster, self._host)
        if node_id_of(self._cluster, self._host) == self._node_id:  # else it was told to leave
            self._require_caught_up()
        return "it caught up by itself"

    def _require_caught_up(self) -> None:
        node = self._other_manager().get(f"/nodes/{self._node_id}")
        if node["Status"]["State"] != "ready":
            raise Refused(f"its node is {node['Status']['State']}")
        if node["Spec"]["Role"] == "manager" or node.get("ManagerStatus"):
            wishes.confirmed(self._cluster.client(self._host, timeout=wishes.ANSWER), "/swarm")

    def _other_manager(self) -> Client:
        return wishes.manager_client(self._cluster, without=self._host)

    def _replace(self) -> None:
        """The steps of "A manager without its disk". Those that are done are skipped."""
        cluster, host, manager = self._cluster, self._host, self._other_manager()
        if not self._is_emptied:
            if cluster.playground.host(host).daemon_pid is not None:
                cluster.playground.stop_daemon(host)
            self._remove_node(manager)
            empty(cluster.playground.layout.host(host).state_dir)
            self._is_emptied = True
        faults.start(cluster, host)
        if not node_id_of(cluster, host):
            tokens = manager.get("/swarm")["JoinTokens"]
            wishes.join(cluster, host, tokens["Manager" if host in cluster.managers else "Worker"])
        ledger.name_new_node(manager, self._node_id, node_id_of(cluster, host))

    def _remove_node(self, manager: Client) -> None:
        path = f"/nodes/{self._node_id}"
        nodes: Json = wishes.confirmed(manager, "/nodes")
        if any(node["ID"] == self._node_id for node in nodes):
            wishes.change(manager, path, lambda spec: spec.update(Role="worker"))
            manager.delete(path)
