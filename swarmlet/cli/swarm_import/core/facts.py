"""The inputs of an import's plan, its findings, and the record of its progress."""

from collections.abc import Mapping
from typing import Literal, NamedTuple

import msgspec

from swarmlet.cli.swarm_import.core.swarm import SwarmState
from swarmlet.model.api.docker.files import ApiFile
from swarmlet.model.api.docker.networks import ApiNetwork
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.json_types import Json


class MachineFacts(NamedTuple):
    """What a machine has, from its engine and its disks.

    ``volumes`` are the engine's, and ``paths`` those of bind mounts. Each has a ``kind`` (missing,
    empty, data, shared or special), a ``size`` and the ``free`` bytes of its file system.
    """

    volumes: Mapping[str, Json] = {}
    paths: Mapping[str, Json] = {}
    images: Mapping[str, Json] = {}
    containers: tuple[Json, ...] = ()
    plugins: tuple[str, ...] = ()
    free: int = 1 << 62
    #: The ID of the machine's node in a Docker Swarm.
    swarm_node_id: str = ""


class DataPlace(msgspec.Struct, frozen=True, order=True):
    """A volume or a host path on a node. ``file`` is set if a volume holds just that file."""

    node_id: str
    name: str
    file: str = ""

    @property
    def is_path(self) -> bool:
        """Whether the name is an absolute path."""
        return self.name.startswith("/")

    @property
    def key(self) -> str:
        return f"{self.node_id} {self.name}"

    @property
    def title(self) -> str:
        """The name with its kind, for messages."""
        return f"{'path' if self.is_path else 'volume'} {self.name}"


class DataTransfer(msgspec.Struct, frozen=True, kw_only=True):
    """A volume or path in the Swarm and its target in the cluster; one folder unless ``copies``."""

    source: DataPlace
    target: DataPlace
    copies: bool
    #: The tasks that mount the volume stay with it.
    pins: bool = False
    #: A service can write to it, so the way back copies it too.
    is_written: bool = True
    size: int = 0
    services: tuple[str, ...] = ()
    labels: dict[str, str] = {}


class ContainerBefore(msgspec.Struct, frozen=True, kw_only=True):
    """The state and restart policy of a Compose container before the import stopped it."""

    restart_policy: dict[str, str | int] = {}
    runs: bool = False
    #: It was unhealthy or kept crashing, so nothing waits for it on either side.
    is_ailing: bool = False


class ImportRecord(msgspec.Struct, kw_only=True):
    """The progress of an import, stored in the cluster. It has no secret."""

    #: The cluster's node for each node of the Swarm.
    nodes: dict[str, str] = {}
    #: The objects that the import creates, such as ``secret db_password``.
    objects: set[str] = set()
    #: The places that the import fills.
    places: set[DataPlace] = set()
    #: The places, on either side, whose data must be set aside before a copy replaces it.
    written: set[DataPlace] = set()
    #: Where that data is kept, by the ``key`` of a place that is being replaced; "" if it had none.
    asides: dict[str, str] = {}
    #: The pushed image that replaces an image of the Swarm, with its platforms.
    images: dict[str, tuple[str, list[dict[str, str]]]] = {}
    #: The services whose data is complete, with the nodes on which they start; and that data.
    started: dict[str, tuple[str, ...]] = {}
    transfers: list[DataTransfer] = []
    #: The services that have run in the cluster.
    done: set[str] = set()
    #: Version 0.3.0 has begun the way back. Only ``--undo`` can complete that.
    is_undoing: bool = False
    #: The way back has begun to replace data that ``--old-data`` cannot restore.
    copies_back: bool = False
    #: The ID of the engine that ``--finish`` lets leave last.
    last_engine: str = ""
    #: The Swarm's node with the data of each slot, for the way back; "" for a slot without data.
    slot_nodes: dict[str, list[str]] = {}
    #: The Swarm's nodes that the way back has paused, and must make active again.
    paused: set[str] = set()
    #: The name of a Compose project, and the ID of its engine.
    project: str = ""
    engine: str = ""
    #: The project's containers that the import stops, by their own names.
    containers: dict[str, ContainerBefore] = {}
    #: The services that the way back has stopped in the cluster, and starts again if it fails.
    halted: set[str] = set()
    #: The image with which each service of a project began in the cluster.
    first_images: dict[str, str] = {}


class ClusterState(NamedTuple):
    """The objects of the swarmlet cluster: nodes by ID, the others by name."""

    nodes: Mapping[str, ApiNode]
    has_autolock: bool = False
    services: Mapping[str, ApiService] = {}
    networks: Mapping[str, ApiNetwork] = {}
    secrets: Mapping[str, ApiFile] = {}
    configs: Mapping[str, ApiFile] = {}
    #: The services that use each volume, and the names and tags in the image store.
    volume_users: Mapping[str, set[str]] = {}
    image_tags: frozenset[str] = frozenset()


class ImportChoices(NamedTuple):
    """The user's decisions: nodes by host name or ID, the node of a volume, skipped services."""

    nodes: Mapping[str, str] = {}
    volumes: Mapping[str, str] = {}
    skipped: frozenset[str] = frozenset()
    #: For a Compose project: a copy of its files, and whether they count where containers differ.
    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    uses_files: bool = False


class ImportSurvey(NamedTuple):
    """The inputs of a plan. ``old`` has the Swarm's machines by node, ``new`` the cluster's."""

    swarm: SwarmState
    cluster: ClusterState
    record: ImportRecord
    choices: ImportChoices
    old: Mapping[str, MachineFacts]
    new: Mapping[str, MachineFacts]
    #: Why each other node of the Swarm could not be examined.
    unreached: Mapping[str, str] = {}
    #: The images that the cluster can pull, and the secrets that it has with other data.
    pullable: frozenset[str] = frozenset()
    other_secrets: frozenset[str] = frozenset()

    def is_same_machine(self, old_id: str, new_id: str) -> bool:
        """Whether a node of the Swarm and a node of the cluster share their engine."""
        return new_id in self.new and self.new[new_id].swarm_node_id == old_id


class ImportFinding(NamedTuple):
    """A difference after the import, or a reason against it."""

    level: Literal["differs", "refused"]
    subject: str
    text: str


def differs(subject: str, text: str) -> ImportFinding:
    """A finding that lets the import go on."""
    return ImportFinding("differs", subject, text)


def refused(subject: str, text: str) -> ImportFinding:
    """A finding that prevents the import."""
    return ImportFinding("refused", subject, text)
