"""The stock client runs a job on real engines."""

from swarmlet.model.json_types import Json

from tests.e2e.cluster import IMAGE, Cluster

#: Managers and workers of its playground.
HOSTS = (1, 1)


def completed(cluster: Cluster, name: str, host: str = "m1") -> list[Json]:
    return [t for t in cluster.tasks(name, host) if t["Status"]["State"] == "complete"]


def listed(cluster: Cluster, name: str, host: str = "m1") -> str:
    words = ("service", "ls", "--filter", f"name={name}", "--format", "{{.Mode}} {{.Replicas}}")
    return cluster.docker(host, *words).stdout.strip()


def test_the_stock_client_runs_a_job_to_its_end_and_again(cluster):
    """Each task needs its secret, and the network's resolver, to complete."""
    cluster.docker("m1", "secret", "create", "key", "-", stdin="s3cret")
    cluster.docker("m1", "network", "create", "--driver=overlay", "back")
    how = ("--mode=replicated-job", "--replicas=5", "--max-concurrent=2")
    uses = ("--secret=key", "--network=back", "--publish=8099:80")
    command = ("sh", "-c", "test -s /run/secrets/key && nslookup sums")
    create = ("service", "create", "--no-resolve-image", "--name=sums", *how, *uses, IMAGE)
    assert "job complete" in cluster.docker("m1", *create, *command).stdout
    assert listed(cluster, "sums") == "replicated job 0/2 (5/5 completed)"
    assert sorted(task.get("Slot", 0) for task in cluster.tasks("sums")) == [0, 1, 2, 3, 4]
    again = cluster.docker("m1", "service", "update", "--force", "sums")
    assert "job complete" in again.stdout
    assert len(completed(cluster, "sums")) == 10
    refused = cluster.docker("m1", "service", "update", "--update-delay=1s", "sums", check=False)
    assert "Jobs may not have an update config" in refused.stderr
