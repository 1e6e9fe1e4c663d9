"""The stored record of a lost cluster's recovery, and the requests and replies about it."""

import msgspec

from swarmlet.runtime.clock import Instant


class LostNode(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A node of the lost cluster. One that was removed before the backup has only its ID."""

    id: str
    hostname: str = ""
    labels: dict[str, str] = {}


class Survivor(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A machine that has outlived the lost cluster, with the node ID that it had there.

    ``services`` are the IDs of those whose folders and unmanaged volumes it still has.
    """

    id: str
    hostname: str
    services: tuple[str, ...] = ()


class VolumeGap(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """Why a volume was not restored, with advice on how to get it back, if there is any."""

    reason: str
    advice: str = ""
    #: The node whose data the advice offers; "" if it offers none.
    offered_node: str = ""


class Recovery(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The stored progress of a cluster's recovery. The record stays when all is done."""

    version: int = 0
    #: The place of the backups with the ID of the state there, or the name of a backup's file.
    source: str
    backup_id: str = ""
    taken_at: Instant
    #: All services were stopped at this time. That tells them from those that a user has stopped.
    began_at: Instant
    #: The ID that the lost cluster had, and its nodes. The survivors are among them.
    cluster_id: str = ""
    nodes: tuple[LostNode, ...] = ()
    survivors: tuple[Survivor, ...] = ()
    #: The ID of the latest request to load the data; "" until all machines have joined.
    request_id: str = ""
    #: That request has tried all images. ``image_error`` is why one that is in use is missing.
    has_tried_images: bool = False
    image_error: str = ""
    #: The volumes that the request has given up, by name.
    gaps: dict[str, VolumeGap] = {}

    def has_lost(self, node_id: str) -> bool:
        return any(node.id == node_id for node in self.nodes)


# --- requests and reports -------------------------------------------------------------------------


class RecoveryRequest(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A request to recover a cluster on this machine: the backup to use, and the options."""

    #: A place, with the ``secret`` that opens it and the ID of a state there ("" for the latest).
    source: str
    secret: bytes = b""
    backup: str = ""
    #: The secret with the password that release 0.5 took from the same file, if that is another.
    earlier_secret: bytes = b""
    #: Or a file's name, with its decrypted ``state`` and the time of that in RFC 3339.
    state: bytes = b""
    taken: str = ""
    #: The networks in which the new machines have addresses.
    subnets: tuple[str, ...] = ()
    #: The machines that were nodes of a cluster: by the cluster's ID, each node's ID and host name.
    members: dict[str, dict[str, str]] = {}
    encrypt: bool = False
    rehearsal: bool = False
    listen_addr: str = ""
    advertise_addr: str = ""

    def __repr__(self) -> str:
        return f"RecoveryRequest({self.source})"


class FoundVolume(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A group of volumes with its latest backup, or with the reason why it has none.

    The time of the backup is in RFC 3339.
    """

    names: tuple[str, ...]
    repository: str = ""
    taken: str = ""
    problem: str = ""
    #: The host name of the survivor that had them when the state was saved.
    survivor: str = ""


class FoundBackup(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The contents of a cluster's backup, which a recovery would restore.

    ``id`` is that of restic's snapshot, or "" for a backup file.
    """

    id: str = msgspec.field(default="", name="ID")
    cluster_id: str = msgspec.field(default="", name="ClusterID")
    cluster_name: str
    taken: str
    nodes: tuple[str, ...] = ()
    stacks: tuple[str, ...] = ()
    services: int = 0
    secrets: int = 0
    certificates: int = 0
    clients: int = 0
    #: The saved images with their bytes, and the pushed ones that services use and it lacks.
    images: int = 0
    image_bytes: int = 0
    missing_images: tuple[str, ...] = ()
    volumes: tuple[FoundVolume, ...] = ()
    #: What the machines must offer to each other.
    data_port: int
    is_encrypted: bool = False
    #: The time of the latest state of each other cluster in the place, by its snapshot.
    other_clusters: dict[str, str] = {}


class Chore(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """Something that a person must do to complete the recovery of a cluster.

    If it names a ``service``, that service cannot serve until it is done.
    """

    text: str
    advice: str = ""
    service: str = ""


class RecoveryStatus(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The progress of a cluster's recovery from its backups.

    ``is_busy`` means that the cluster has more to load or to start by itself.
    """

    source: str
    backup_id: str = msgspec.field(default="", name="BackupID")
    taken: str
    cluster_name: str = ""
    #: The ID of the lost cluster, and the host names of its nodes that have no successor.
    lost_cluster_id: str = msgspec.field(default="", name="LostClusterID")
    lost_nodes: tuple[str, ...] = ()
    is_rehearsal: bool = False
    is_busy: bool = False
    #: A line for each part that is being loaded, and for each one that is back.
    loading: tuple[str, ...] = ()
    loaded: tuple[str, ...] = ()
    chores: tuple[Chore, ...] = ()
