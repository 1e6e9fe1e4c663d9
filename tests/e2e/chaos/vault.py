"""A service whose secret is replaced again and again."""

import base64
import random
from contextlib import suppress
from typing import Final

from swarmlet.client.api import Client, RemoteError
from swarmlet.model.json_types import Json

from tests.e2e.chaos import wishes
from tests.e2e.chaos.monkey import Broken
from tests.e2e.cluster import HOST_NETWORK, Cluster, holds

#: The name of the service, and the beginning of the names of its secrets.
VAULT: Final = "vault"

#: The data of a secret is this text and its name.
PLAINTEXT: Final = "the-password-of-"


def create(cluster: Cluster) -> None:
    """Start the service with its first secret."""
    secret = f"{VAULT}-first"
    _create_secret(cluster.client("m1"), secret)
    cluster.create(
        *(VAULT, "--replicas=2", HOST_NETWORK, f"--secret=source={secret},target=password"),
        *("--restart-delay=100ms", "--update-failure-action=continue", "--update-monitor=1s"),
    )


def _create_secret(client: Client, name: str) -> str:
    data = base64.b64encode(f"{PLAINTEXT}{name}".encode()).decode()
    return client.post("/secrets/create", {"Name": name, "Data": data})["ID"]


def rotate_secret(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Give the service a new secret, and remove the old ones while tasks still use them."""
    client, name = wishes.manager_client(cluster, host), f"{VAULT}-{rng.getrandbits(32):08x}"
    former = [s["ID"] for s in client.get("/secrets") if s["Spec"]["Name"].startswith(VAULT)]
    secret_id = _create_secret(client, name)

    def edit(spec: Json) -> None:
        _reference(spec).update(SecretID=secret_id, SecretName=name)

    wishes.change(client, f"/services/{VAULT}", edit)
    for ident in former:
        with suppress(RemoteError):  # the next rotation tries again
            client.delete(f"/secrets/{ident}")
    return Broken(name)


def _reference(spec: Json) -> Json:
    return spec["TaskTemplate"]["ContainerSpec"]["Secrets"][0]


def is_delivered(cluster: Cluster) -> bool:
    """Whether containers run, and each has the data of the service's present secret."""
    name = _reference(cluster.client("m2").get(f"/services/{VAULT}")["Spec"])["SecretName"]
    containers = cluster.containers(VAULT)
    for container in containers:
        data = cluster.engine(
            container["Host"], "exec", container["Id"], "cat", "/run/secrets/password"
        )
        assert data.stdout == PLAINTEXT + name, f"{container['Names'][0]} has {data.stdout!r}"
    return bool(containers)


def hosts_with_plaintext(cluster: Cluster) -> list[str]:
    """Hosts that have the data of a secret in their state directory or their log."""
    return [
        host.name
        for host in cluster.playground.status()
        if holds(host.state_dir, PLAINTEXT) or holds(host.log, PLAINTEXT)
    ]
