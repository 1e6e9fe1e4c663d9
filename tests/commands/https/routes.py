"""Creates services with routes, and reads their labels back."""

from tests.fakes.routes import route_labels
from tests.sim.cluster.users import service_spec

CREATE = "service create -d --no-resolve-image --name"


def create_site(cluster, hosts: str, labels=(), *, replicas: int = 0) -> None:
    """Create the service ``web`` with a route to its port 8080."""
    labels = route_labels(hosts) | dict(labels)
    cluster.create(service_spec("web", "serves:1", replicas, Labels=labels))


def stored_labels(cluster, service: str = "web") -> dict[str, str]:
    labels = cluster.get(f"/services/{service}")["Spec"]["Labels"]
    return {name.removeprefix("swarmlet.http."): value for name, value in labels.items()}
