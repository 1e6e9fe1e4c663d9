"""Docker's naming conventions: API fields, image names, and the labels of stacks."""

import re
from functools import cache
from typing import Final

#: Label of everything that belongs to a stack; its value is the stack's name.
STACK_LABEL: Final = "com.docker.stack.namespace"

#: Label of the services, containers and networks of a rehearsal: the stack that they are a copy of.
COPY_OF_LABEL: Final = "swarmlet.copy-of"

#: Label of a copy's volumes and containers: the ID of its rehearsal.
REHEARSAL_LABEL: Final = "swarmlet.rehearsal"

#: Label of a stack's service: its image as the stack file has it, without a digest.
IMAGE_LABEL: Final = "com.docker.stack.image"

#: Label of a stack's service: its file was read as Compose reads it, and will be again.
AS_COMPOSE_LABEL: Final = "swarmlet.as-compose"

#: The key of the config in which such a stack remembers which of its paths are data.
PATH_MEMORY: Final = "swarmlet-paths"

#: The folder in which a user's machine notes that the data of mounted paths is in a cluster.
DATA_MARKS: Final = ".swarmlet-data"

#: Ends the name of a mounted path's volume, and that of the secret with its files.
PATH_SUFFIX: Final = ".path"

#: Label of a version of a stack's secret or config: the name that all its versions have in common.
VERSION_LABEL: Final = "swarmlet.version-of"

#: Labels of a node: the IDs and host names of the Docker Swarm nodes that it replaces, with commas
#: between them. Constraints on these names select the node.
FORMER_LABELS: Final = {
    "node.id": "swarmlet.former.id",
    "node.hostname": "swarmlet.former.hostname",
}

#: The full ID of an image, which can stand in place of its name.
IMAGE_ID: Final = re.compile(r"(sha256:)?[0-9a-f]{64}")

#: In an alias of a service, this stands for the number of each task.
SLOT_TEMPLATE: Final = "{{.Task.Slot}}"

VOLUME_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]*")

#: Label of a sidecar: the name of its main service (:mod:`.sidecars`).
SIDECAR_LABEL: Final = "swarmlet.sidecar.of"

#: Who else writes a service's volumes (:mod:`.volumes.writers`).
SHARES_LABEL: Final = "swarmlet.shares"

#: Label of a service: the most replicas that its autoscaler gives it (:mod:`.autoscaling`).
SCALE_MAX_LABEL: Final = "swarmlet.scale.max"

#: Label of a service: the replicas that its autoscaler has chosen.
SCALE_CURRENT_LABEL: Final = "swarmlet.scale.current"

#: Prefixes of the default registry, Docker Hub.
_HUB: Final = ("docker.io/", "index.docker.io/")

#: Words that Docker's API spells in its own way.
_WORDS: Final = {
    "ca": "CA",
    "cas": "CAs",
    "cpus": "CPUs",
    "dns": "DNS",
    "gid": "GID",
    "id": "ID",
    "ip": "IP",
    "ips": "IPs",
    "os": "OS",
    "pid": "PID",
    "selinux": "SELinux",
    "tls": "TLS",
    "tty": "TTY",
    "uid": "UID",
    "url": "URL",
}


def familiar_image_name(image: str) -> str:
    """The name of an image as clients write it: without the default registry, and with a tag."""
    for hub in _HUB:
        if image.startswith(hub):
            rest = image.removeprefix(hub).removeprefix("library/")
            image = rest if "/" not in rest else image.removeprefix(hub)
    return image if ":" in image.rpartition("/")[2] else f"{image}:latest"


def without_task_prefix(error: str) -> str:
    """A task's error without the word "task: ", with which Docker begins that of an exit."""
    return error.removeprefix("task: ")


@cache  # many types have the same fields
def docker_name(field: str) -> str:
    """Docker's spelling of a field: ``nano_cpus`` is ``NanoCPUs``, ``service_id`` ``ServiceID``."""
    return "".join(_WORDS.get(word, word.capitalize()) for word in field.strip("_").split("_"))
