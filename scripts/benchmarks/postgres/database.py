"""A service of PostgreSQL with a copy, on a cluster of three managers."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from scripts.benchmarks.lab import TooLate, until
from scripts.benchmarks.planned.programs import PASSWORD
from scripts.benchmarks.postgres.clients import Clients, has_synchronous_standby
from scripts.practice_hosts import images
from swarmlet.model.problems import ProblemKind
from tests.e2e.cluster import Cluster

#: The name of the service and of its volume, and its published port.
NAME: Final = "db"
PORT: Final = 15432

#: The secret with the password, by the name that examples/clustered uses.
SECRET: Final = "pg-password"

PROTECTION: Final = (
    "--label=swarmlet.volumes.database=postgres",
    "--label=swarmlet.volumes.copies=2",
)


class Image(NamedTuple):
    """An image that takes the variables of the official one, and the folder for its volume."""

    name: str
    folder: str


class Roles(NamedTuple):
    """The hosts that have something to lose."""

    database: str
    copy: str
    leader: str


def prepare(cluster: Cluster, archive: Path | None = None) -> Image:
    """Create the password, and load an image on all hosts: by default one of Debian's package."""
    if archive is None:
        images.require_programs()
        archive = cluster.playground.layout.data_dir / "postgres.tar"
        archive.write_bytes(images.postgres_image())
    name = cluster.playground.load_image(archive)[0]
    cluster.swarmlet("m1", "secret", "create", SECRET, "-", stdin=PASSWORD)
    volumes = cluster.client("m1").get(f"/images/{name}/json")["Config"].get("Volumes")
    return Image(name, min(volumes or [images.POSTGRES_DATA]))


def create_server(
    cluster: Cluster, name: str, image: Image, port: int, options: Sequence[str]
) -> None:
    """Create a service like that of examples/database.yml, and wait until it is healthy."""
    cluster.swarmlet(
        *("m1", "service", "create", "--quiet", "--no-resolve-image", f"--name={name}"),
        *(f"--secret={SECRET}", f"--env=POSTGRES_PASSWORD_FILE=/run/secrets/{SECRET}"),
        *("--env=POSTGRES_DB=app", f"--mount=src={name},dst={image.folder}"),
        *(f"--publish={port}:5432", "--stop-signal=SIGINT"),
        *("--health-cmd=pg_isready -h 127.0.0.1 -U postgres", "--health-interval=2s"),
        *("--health-start-period=5m", *options, image.name),
    )


class Database:
    """The protected database, and its clients."""

    def __init__(self, cluster: Cluster, image: Image) -> None:
        self.cluster = cluster
        self.clients = Clients({host: cluster.address(host) for host in cluster.hosts}, PORT)
        create_server(cluster, NAME, image, PORT, PROTECTION)

    def wait_protected(self) -> Roles:
        """Wait until all nodes are ready, and ``status`` lists no problem of the database."""
        try:
            return until(self._roles_if_protected, "the database is protected", poll=0.5)
        except TooLate as exc:
            raise TooLate(f"{exc.message}\n{self.describe()}") from None

    def _roles_if_protected(self) -> Roles | None:
        leader = self.cluster.leader()
        if not leader or set(self.cluster.states(leader).values()) != {"ready"}:
            return None
        client = self.cluster.client(leader)
        problems = [p for p in client.get("/swarmlet/problems") if p["Object"] == NAME]
        if not all(ProblemKind(problem["Kind"]).is_event for problem in problems):
            return None
        rows = client.get("/swarmlet/volumes")["Volumes"]
        hosts = {row["Role"]: row["Node"] for row in rows if row["Name"] == NAME}
        # Just after a brief fault, the managers may not know of it yet.
        if {"primary", "copy"} <= hosts.keys() and has_synchronous_standby(self.clients.targets):
            return Roles(hosts["primary"], hosts["copy"], leader)
        return None

    def describe(self) -> str:
        """What the cluster says about the database, to explain a failure."""
        commands = (
            ("status",),
            ("volume", "ls"),
            ("service", "ps", "--no-trunc", NAME),
            ("service", "logs", "--tail=20", NAME),
        )
        results = (self.cluster.swarmlet("m1", *words, check=False) for words in commands)
        return "\n".join(done.stdout + done.stderr for done in results)
