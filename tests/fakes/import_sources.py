"""What an import reads: objects of Docker, and its own program on a machine."""

import socket
import threading
from contextlib import ExitStack

from swarmlet.cli.swarm_import.helper_program import FrameStream, HelperSession
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.nodes import ApiNode

IMAGE = {"Config": {"Env": ["PATH=/bin", "VERSION=1"], "Cmd": ["serve"]}}


def details(service="db", *mounts, runs=True, number=1, labels=(), **config):
    """A container as an engine inspects it. A mount is a source and a target."""
    own = {"project": "shop", "config-hash": "1", "service": service} | dict(labels)
    own["container-number"] = str(number)
    return {
        "Id": f"{service}{number}",
        "Name": f"/shop-{service}-{number}",
        "Created": "2020-01-01T00:00:00.123456789Z",
        "Image": "sha256:1",
        "State": {"Running": runs, "Status": "running" if runs else "exited", "StartedAt": "1"},
        "HostConfig": {"RestartPolicy": {"Name": "always"}},
        "NetworkSettings": {},
        "Config": IMAGE["Config"]
        | {"Image": "app", "Labels": {f"com.docker.compose.{k}": v for k, v in own.items()}}
        | config,
        "Mounts": [
            {"Destination": target, "RW": True, "Source": source}
            | ({"Type": "bind"} if source.startswith("/") else {"Type": "volume", "Name": source})
            for source, target in mounts
        ],
    }


def node(name, state="ready", **labels):
    platform = {"Architecture": "x86_64", "OS": "linux"}
    return {
        "ID": name,
        "Spec": {"Role": "worker", "Availability": "active", "Labels": labels},
        "Description": {"Hostname": name, "Platform": platform},
        "Status": {"State": state},
    }


def api_node(name, state="ready", **labels):
    return decode(node(name, state, **labels), ApiNode)


def start_program(stack: ExitStack) -> FrameStream:
    """Run the program of the temporary tasks in a thread, and return the connection to it."""

    def stream(end):
        return FrameStream(*(stack.enter_context(end.makefile(mode)) for mode in ("rb", "wb")))

    near, far = map(stack.enter_context, socket.socketpair())
    connection = stream(near)
    thread = threading.Thread(target=HelperSession(stream(far), {}).run)
    thread.start()
    stack.callback(thread.join)
    stack.callback(near.shutdown, socket.SHUT_RDWR)
    return connection
