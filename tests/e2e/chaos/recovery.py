"""What an operator does after a host booted from an old copy of its disk (docs/recovery.md)."""

import shutil
from contextlib import suppress
from typing import Final

from swarmlet.client.api import Client

from tests.e2e.chaos import faults, wishes
from tests.e2e.chaos.monkey import Refused
from tests.e2e.cluster import Cluster

#: The error in ``docker info`` on a rolled-back manager, and the advice that it gives.
STOPPED: Final = "this manager has stopped"
ADVICE: Final = "run swarmlet node demote NODE and swarmlet node promote NODE"


def node_id_of(cluster: Cluster, host: str) -> str:
    """Return a host's current node id, or "" if it is in no cluster."""
    return cluster.client(host, timeout=wishes.ANSWER).node_id()


def delete_logs_set_aside(cluster: Cluster) -> None:
    """Delete the Raft logs that former managers set aside, as advised for a healthy cluster."""
    for host in cluster.playground.status():
        with suppress(FileNotFoundError):
            shutil.rmtree(host.state_dir / "set-aside")


class Operator:
    """Follows the documented recovery for a node that booted from an old copy of its disk."""

    def __init__(self, cluster: Cluster, host: str, node_id: str) -> None:
        self._cluster = cluster
        self._host = host
        self._node_id = node_id
        self._was_demoted = False

    def recover(self) -> str:
        """Continue the recovery and return its outcome. Raises SwarmletError if unfinished.

        A worker catches up, and so may a manager under a new leader. A manager that stops is
        demoted and promoted, once.
        """
        cluster, host, path = self._cluster, self._host, f"/nodes/{self._node_id}"
        faults.start(cluster, host)
        client = cluster.client(host, timeout=wishes.ANSWER)
        info = client.get("/info")["Swarm"]
        if info["NodeID"] != self._node_id:
            return "another fault has made it leave"
        manager = wishes.manager_client(cluster, without=host)
        if STOPPED in info["Error"] and not self._was_demoted:
            assert ADVICE in info["Error"], info["Error"]
            wishes.change(manager, path, lambda spec: spec.update(Role="worker"))
            self._was_demoted = True
        if self._was_demoted and host in cluster.managers:
            wishes.change(manager, path, lambda spec: spec.update(Role="manager"))
        _require_caught_up(client, manager, path)
        return "it had stopped, and was demoted" if self._was_demoted else "it caught up by itself"


def _require_caught_up(client: Client, manager: Client, path: str) -> None:
    node = manager.get(path)
    if node["Status"]["State"] != "ready":
        raise Refused(f"its node is {node['Status']['State']}")
    info = client.get("/info")["Swarm"]
    if info["Error"]:
        raise Refused(info["Error"])
    if node["Spec"]["Role"] == "manager" or node.get("ManagerStatus") or info["ControlAvailable"]:
        wishes.confirmed(client, "/swarm")
