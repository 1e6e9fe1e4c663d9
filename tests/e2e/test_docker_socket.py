"""A service that mounts Docker's socket, as Traefik does, gets the cluster's API."""

import subprocess

from tests.e2e.cluster import Cluster, Done, diagnosed, eventually

SOCKET = "/var/run/docker.sock"


def asked_inside(cluster: Cluster, host: str, container: str, *words: str) -> Done:
    """Run the stock client against the socket that is mounted in a container."""
    pid = cluster.inspect(host, container)["State"]["Pid"]
    argv = ["docker", "-H", f"unix:///proc/{pid}/root{SOCKET}", *words]
    return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=60)


def test_a_mounted_docker_socket_serves_the_cluster_api_across_daemon_restarts(make_playground):
    playground = make_playground(managers=1, workers=0)
    cluster = Cluster(playground)
    with diagnosed(playground):
        cluster.create("proxy", f"--mount=type=bind,src={SOCKET},dst={SOCKET}", "--read-only",
                       "--constraint=node.role==manager")  # fmt: skip
        [task] = cluster.wait_running("proxy", 1)
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        started = cluster.inspect("m1", container)["State"]["StartedAt"]
        names = asked_inside(cluster, "m1", container, "service", "ls", "--format={{.Name}}")
        assert names.stdout == "proxy\n"

        cluster.bounce_daemon("m1")

        def found_again() -> bool:
            return asked_inside(cluster, "m1", container, "node", "ls", "-q").returncode == 0

        eventually(found_again, "the new daemon's socket in the container")
        assert cluster.inspect("m1", container)["State"]["StartedAt"] == started
