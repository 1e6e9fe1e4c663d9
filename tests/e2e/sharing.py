"""Which modules of tests use one cluster in turn, and how it is cleared between them."""

import re
from functools import cache, partial

from swarmlet.model.daemon_ports import API_ADDR, METRICS_ADDR, OFF, WEB_ADDR

from tests.e2e.cluster import Cluster, eventually

#: The settings that stay when an update leaves them out.
PORTS = (API_ADDR.name, METRICS_ADDR.name, WEB_ADDR.name)

#: The modules of a line have the same ``HOSTS``, and run in this order in one process. Only the
#: last may remove a node or replace the CA, and only the first may count on empty logs and events.
SHARING = (
    ("updates", "mesh", "attachable"),
    ("failures", "ca_rotation"),
    (
        *("stack", "pinning", "compose_commands", "sidecars", "dead_backends"),
        *("mounts", "compose_files", "compose_compared", "files"),
    ),
    ("events", "logs", "exec", "usage", "access/access"),
    ("schedules", "sleep", "autoscaling", "web", "autolock"),
    ("audit", "networks", "releases", "placement", "one_offs", "encrypted", "daemon_ports"),
    (
        *("access/viewer_socket", "traefik", "compose_starts", "https/routes"),
        *("https/lego_image", "volumes/volumes"),
    ),
)


@cache
def sharers_of(path: str) -> tuple[str, ...]:
    """Return the paths of the modules that share a cluster with this one, itself included."""
    lines = (
        tuple(re.sub(r"(\w+)$", r"test_\1.py", f"tests/e2e/{name}") for name in line)
        for line in SHARING
    )
    return next((line for line in lines if path in line), (path,))


class SharedCluster(Cluster):
    """A cluster that remembers the settings with which it was formed."""

    def __init__(self, playground) -> None:
        super().__init__(playground)
        self._spec = self.client("m1").get("/swarm")["Spec"]

    def clear(self) -> None:
        """Bring back all hosts, make m1 the leader, and remove what tests have made or set."""
        self.revive()
        self.wait_voters(*self.managers)
        if self.leader() != "m1":
            self.swarmlet("m1", "node", "lead", "m1")
            self.wait_connected()
        manager = self.client("m1")
        swarm = manager.get("/swarm")
        closed = {name: OFF for name in PORTS if name in swarm["Spec"]["Labels"]}
        spec = self._spec | {"Labels": closed}
        manager.post("/swarm/update", spec, {"version": str(swarm["Version"]["Index"])})
        self.remove_all()
        self.reset_nodes()
        for host in self.hosts:
            for container in self.client(host).get("/containers/json", {"all": "1"}):
                eventually(partial(self._remove_container, host, container["Id"]), "it is gone")
            # A new connection with the port of an old, unanswered one would go to a removed task.
            self.playground.run(host, "conntrack", "--delete", "--dst-nat", check=False)
        self.remove_networks()
        for kind in ("secrets", "configs"):
            for item in manager.get(f"/{kind}"):
                manager.delete(f"/{kind}/{item['ID']}")
        for client in manager.get("/swarmlet/clients"):
            manager.delete(f"/swarmlet/clients/{client['Name']}")

    def _remove_container(self, host: str, ident: str) -> bool:
        self.engine(host, "rm", "--force", ident, check=False)
        return not self.engine(host, "ps", "-aq", f"--filter=id={ident}").stdout
