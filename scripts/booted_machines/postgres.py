"""A PostgreSQL on the worker with its copy on the manager, and its client."""

from typing import Final

from scripts.booted_machines import steps
from scripts.booted_machines.cluster import PASSWORD, Cluster
from scripts.practice_hosts import images

SERVICE: Final = "postgres"
VOLUME: Final = "commits"


def deploy(cluster: Cluster) -> None:
    """Create the service with an empty table, and wait until commits wait for its copy."""
    steps.say("deploying PostgreSQL …")
    cluster.allow_for_emulation()
    archive = cluster.folder.run / "postgres.tar"
    archive.write_bytes(images.postgres_image())
    cluster.swarmlet("image", "push", f"--input={archive}", images.POSTGRES)
    cluster.swarmlet("secret", "create", SERVICE, "-", stdin=PASSWORD)
    # The service returns to this volume. A constraint would rule out the copy.
    cluster.worker.run(f"docker volume create {VOLUME}")
    cluster.swarmlet(
        *("service", "create", "--detach", f"--name={SERVICE}", "--publish=5432:5432"),
        *(f"--secret={SERVICE}", f"--env=POSTGRES_PASSWORD_FILE=/run/secrets/{SERVICE}"),
        *("--env=POSTGRES_DB=shop", f"--mount=src={VOLUME},dst={images.POSTGRES_DATA}"),
        *("--volume-database=postgres", "--volume-copies=2", "--stop-signal=SIGINT"),
        images.POSTGRES,
    )
    create = "CREATE TABLE IF NOT EXISTS t (id serial); SELECT 1"
    steps.wait_until("the database answers", lambda: query(cluster, create))
    wait_for_copy(cluster, cluster.manager.name)


def wait_for_copy(cluster: Cluster, node: str) -> None:
    line = f"commits wait for the copy on node {node}"
    steps.wait_until(line, lambda: line in cluster.swarmlet("service", "why", SERVICE))
    steps.say(line)


def query(cluster: Cluster, text: str) -> str:
    """Run a statement through the manager's port. Raises StepFailed."""
    limits = "connect_timeout=60 tcp_user_timeout=10000 keepalives_idle=5 keepalives_interval=2"
    target = f"host={cluster.manager.address} user=postgres dbname=shop {limits}"
    psql = str(images.POSTGRES_HOME / "bin" / "psql")
    return steps.run(psql, "-XAtq", "-c", text, target, environ={"PGPASSWORD": PASSWORD})
