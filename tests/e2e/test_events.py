"""``docker events`` and the prunes, by the stock client."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from swarmlet.runtime.clock import SECOND, wall_clock

from tests.e2e.cluster import IMAGE, Cluster, eventually

#: Managers and workers of its playground.
HOSTS = (2, 1)

#: The format that prints an event's type, action and object name.
SHORT = "{{.Type}} {{.Action}} {{.Actor.Attributes.name}}"


@contextmanager
def following(cluster: Cluster, host: str, *words: str) -> Iterator["subprocess.Popen[str]"]:
    """Run a streaming docker command on a host during the ``with`` block."""
    argv, environ = cluster.playground.command_on(host, ["docker", *words])
    with subprocess.Popen(argv, env=environ, stdout=subprocess.PIPE, text=True) as client:
        try:
            yield client
        finally:
            client.kill()


def past_events(cluster: Cluster, host: str, *words: str, form: str = SHORT) -> list[str]:
    """Return the events that a node has recorded in the last ten minutes."""
    now = f"{wall_clock() / SECOND:.6f}"  # the client would round "0s" down to a whole second
    past = ("events", "--since=10m", f"--until={now}", f"--format={form}")
    return cluster.docker(host, *past, *words).stdout.splitlines()


def test_every_manager_reports_cluster_events(cluster):
    """Both live and afterwards. An overlay's creation is reported once, not for each engine."""
    with following(cluster, "m2", "events", "--since=10m", f"--format={SHORT}") as client:
        cluster.docker("m1", "network", "create", "-d", "overlay", "told")
        cluster.create("told", "--network=told", "--replicas=3", "--replicas-max-per-node=1")
        cluster.wait_running("told", 3)
        cluster.docker("m1", "service", "scale", "-d", "told=4")
        cluster.remove("told")
        assert client.stdout
        live = [client.stdout.readline().strip()]
        while live[-1] != "service remove told":
            live.append(client.stdout.readline().strip())
    for manager, events in (("m2", live), ("m1", past_events(cluster, "m1"))):
        assert events.count("network create told") == 1, manager
        assert events.count("service create told") == 1, manager
        assert "network connect told" in events, manager
        assert any(event.startswith("container start told.") for event in events), manager
    services = [
        past_events(
            cluster, manager, "--filter=service=told", "--filter=scope=swarm", form="{{json .}}"
        )
        for manager in ("m1", "m2")
    ]
    assert services[0] == services[1]
    assert '"replicas.new":"4","replicas.old":"3"' in "".join(services[0])


def test_a_worker_reports_only_its_engines_events(cluster):
    cluster.docker("m1", "network", "create", "-d", "overlay", "far")
    cluster.create("far", "--network=far", "--constraint=node.hostname==w1")
    cluster.wait_running("far", 1)
    # The client rounds ``--until`` down to a whole second, so the newest events are missing.
    eventually(
        lambda: "network connect far" in past_events(cluster, "w1"), "w1 tells its engine's events"
    )
    events = [event for event in past_events(cluster, "w1") if "far" in event]
    assert not [event for event in events if event.startswith(("service", "network create"))]


def test_docker_prune_keeps_the_networks_volumes_and_tasks_of_services(cluster):
    cluster.docker("m1", "network", "create", "-d", "overlay", "net")
    here = "--constraint=node.hostname==m1"
    cluster.create("web", "--network=net", "--mount=source=data,target=/data", here)
    [task] = cluster.wait_running("web", 1)
    cluster.docker("m1", "run", "--name=done", IMAGE, "true")
    cluster.docker("m1", "volume", "create", "named")
    cluster.docker("m1", "network", "create", "idle")
    cluster.docker("m1", "system", "prune", "--force", "--volumes")
    cluster.docker("m1", "network", "prune", "--force", "--filter=label!=x")
    assert "done" not in cluster.docker("m1", "ps", "-a", "--format={{.Names}}").stdout.split()
    networks = cluster.docker("m1", "network", "ls", "--format={{.Name}}").stdout.split()
    assert "net" in networks
    assert "idle" not in networks
    assert "net" in cluster.engine("m1", "network", "ls", "--format={{.Name}}").stdout.split()
    volumes = cluster.docker("m1", "volume", "ls", "--quiet").stdout.split()
    assert {"data", "named"} <= set(volumes)
    assert [other["ID"] for other in cluster.running("web")] == [task["ID"]]
    assert "Local Volumes" in cluster.docker("m1", "system", "df").stdout


def test_demoting_a_manager_ends_the_log_streams_it_serves(cluster):
    # More than all buffers on the way hold.
    talk = ("sh", "-c", "yes | head -n 100000; while sleep 0.1; do echo y; done")
    cluster.create("talk", "--constraint=node.hostname==w1", "--init", command=talk)
    cluster.wait_running("talk", 1)
    with following(cluster, "m2", "service", "logs", "--follow", "--raw", "talk") as client:
        assert client.stdout
        assert client.stdout.readline() == "y\n"
        cluster.docker("m1", "node", "demote", "m2")
        client.communicate(timeout=60)
    cluster.wait_leader(other_than="m2")
    cluster.docker("m1", "node", "promote", "m2")
    cluster.wait_voters("m1", "m2")
    assert "handler-failed" not in cluster.log("m2")
    eventually(lambda: cluster.client("m2").get("/nodes"), "m2 manages again")
