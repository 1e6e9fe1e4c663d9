"""What a node keeps in its state directory, besides Raft's own files.

::

    identity/     key, certificate, CA                (security.identity)
    raft.key      keys of raft/ and of identity/      (security.keyring)
    raft/         log and snapshots, sealed           (consensus)
    reserve/      space for raft/ on a full disk      (runtime.disk_reserve)
    set-aside/    logs that this node once had as a manager, with their keys; damaged files
    tasks/        assignments, and the last leader    (agent)
    forwarding/   saved kernel settings, DNS names    (net)
    images/       blobs of the image store            (images)
    backups/      restic's cache, and work files      (features.cluster_backups)
    audit/        the audit log                       (obs.audit_log)
    logs/         the logs of ended tasks             (agent.logs)
    peaks/        two days of peaks of usage          (features.dashboard)
    node.json     addresses, and the managers that were last known
    sources       the running version's source code   (runtime.lazy)
    unfinished    exists during an init, a join or a leave
"""

import errno
import itertools
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarmlet.agent.last_leader import LastLeader
from swarmlet.errors import JOIN_ANEW, RESTORE_FILE, Damaged
from swarmlet.model.specs import Role
from swarmlet.obs.audit_log import AuditLog
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import durable, fallback
from swarmlet.runtime.disk_reserve import DiskReserve
from swarmlet.security.identity import Identity, IdentityFiles, identity_errors
from swarmlet.security.keyring import Keyring

FORMAT = 1

#: The reason for the halt of a manager that an operator started from a log that was set aside.
FROM_SET_ASIDE = "it was started from a log that had been set aside"


class NodeFile(msgspec.Struct, frozen=True, kw_only=True):
    """Contents of ``node.json``. Addresses are ``host:port``."""

    format: int = FORMAT
    listen_addr: str
    advertise_addr: str
    #: The IP address for overlay traffic; "" means the advertised address.
    data_addr: str = ""
    managers: tuple[Peer, ...] = ()
    #: The last ``--advertise-addr`` of the daemon, ``init`` or ``join``: an address or an
    #: interface. "" if none was given, None if an older version did not store it.
    asked_addr: str | None = None
    #: The daemon's ``--advertise-addr`` at that time, to detect a change of the setting.
    setting_addr: str = ""
    #: Whether the advertised address was ever local to this machine. Behind NAT it never is.
    had_addr: bool = False
    #: Whether this node's Raft member may have voted: then its log must be there.
    voted: bool = False
    #: Whether this node is becoming its cluster's only manager (:mod:`.lifecycle`).
    alone: bool = False
    #: Whether this manager is leaving Raft, to join again with an empty log.
    resetting: bool = False
    #: Why this manager has stopped until an operator decides, or "".
    halted: str = ""
    #: Whether it had no cluster state when it stopped; None if an older version stopped it.
    halted_without_state: bool | None = None
    #: The cluster's last known settings for remote access and metrics.
    port_labels: dict[str, str] = {}
    #: The cluster's last known settings for logs.
    log_labels: dict[str, str] = {}
    #: The cluster's last known setting whether a node ends a runaway task.
    ends_tasks: bool = False


class StateDir:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.keyring = Keyring(root / "raft.key")
        self.identity = IdentityFiles(root / "identity", self.keyring.passwords)
        self.raft = root / "raft"
        self.reserve = DiskReserve(root / "reserve", self.raft)
        self._former_raft = root / f"raft{durable.TEMPORARY}"
        self.set_aside = root / "set-aside"
        self.damaged = self.set_aside / "damaged"
        self._manager_pem = self.identity.directory / "manager.pem"
        self.tasks = root / "tasks"
        self.last_leader = self.tasks / "leader.json"
        self.forwarding = root / "forwarding"
        self.volumes = root / "volumes.json"
        self.databases = root / "databases.json"
        self.images = root / "images"
        self.pulled_images = root / "pulled-images.json"
        self.backups = root / "backups"
        self.logs = root / "logs"
        self.peaks = root / "peaks"
        self.proxy = root / "proxy"
        self._node = root / "node.json"
        self.audit_log = AuditLog(root / "audit", self._node.exists)
        self._unfinished_marker = root / "unfinished"

    def prepare(self) -> None:
        """Create the directory, and clean up after an interrupted init, join, leave or write."""
        durable.make_directory(self.root)
        if self._unfinished_marker.exists():
            self.wipe()
        shutil.rmtree(self._former_raft, ignore_errors=True)
        with suppress(OSError):  # an interrupted write may have left the log's key there
            self.keyring.path.with_name(self.keyring.path.name + durable.TEMPORARY).unlink()

    def locked_identity(self) -> Identity | None:
        """The identity of a locked manager, without its private key; else None. Raises Damaged."""
        identity = self.identity.load(locked=True)
        is_manager = identity is not None and identity.role is Role.MANAGER
        return identity if is_manager and self.keyring.is_locked() else None

    def load_identity(self) -> Identity | None:
        """Read the identity of an unlocked node; None if there is none. Raises Damaged.

        After an interrupted key rotation, the identity is sealed again with the new password.
        """
        if self.keyring.path.exists() and not self.keyring.is_locked():
            self.keyring.open()
        identity = self.identity.load()
        if identity is not None and self.keyring.previous_keys is not None:
            self.identity.save(identity)
        return identity

    def require_no_leftovers(self) -> None:
        """Raise Damaged if the directory has a former member's files but no identity.

        A new member would run on the old log, and a failed init would delete perhaps the only copy.
        """
        leftovers = self._leftovers()
        if not leftovers:
            return
        raise Damaged(
            f"{self.root} has files of a cluster member ({', '.join(leftovers)}), but not its "
            f"identity: {self.identity.node} is missing",
            advice="restore the missing files from a copy of this directory; or, if there are "
            "other managers, join again: swarmlet node add --replace NODE USER@HOST",
        )

    def has_member_files(self) -> bool:
        return bool(self._leftovers())

    def _leftovers(self) -> list[str]:
        """The names of the member's files and folders that exist."""
        paths = (self.identity.directory, self._node, self.raft, self.keyring.path, self.tasks)
        return [
            path.name for path in paths if path.is_file() or (path.is_dir() and any(path.iterdir()))
        ]

    def require_writable(self) -> None:
        """Raise DiskFailed if the disk is read-only. A full one still lets files be deleted."""
        with durable.write_errors(self.root):
            if os.statvfs(self.root).f_flag & os.ST_RDONLY:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    def mark_incomplete(self) -> None:
        """Mark an init, join or leave as running: after a crash, the directory is wiped."""
        durable.save_file(self._unfinished_marker, b"")

    def mark_complete(self) -> None:
        """Durably remove the marker of an unfinished init or join."""
        self._unfinished_marker.unlink()
        durable.sync_directory(self.root)

    def load_node(self) -> NodeFile:
        """Read ``node.json``. Raises Damaged, or DiskFailed."""
        with identity_errors(self._node):
            node = msgspec.json.decode(self._node.read_bytes(), type=NodeFile)
        if node.format > FORMAT:
            raise Damaged(
                f"{self._node} has format {node.format}, this version reads up to {FORMAT}",
                advice="upgrade swarmlet on this node",
            )
        return node

    def save_node(self, node: NodeFile) -> None:
        """Write ``node.json`` atomically. Raises DiskFailed."""
        durable.save_file(self._node, msgspec.json.encode(node))

    def check_raft(self, node: NodeFile) -> None:
        """Raise Damaged if a voter's log or key is missing: an empty member could vote twice."""
        if not node.voted:
            return
        if not self.raft.is_dir() or not any(self.raft.iterdir()):
            raise Damaged(
                f"the Raft log of this manager is missing from {self.raft}", advice=JOIN_ANEW
            )
        if not self.keyring.path.exists():
            raise Damaged(
                f"the key of this manager's Raft log is missing: {self.keyring.path}",
                advice=RESTORE_FILE,
            )

    def keep_manager_identity(self) -> None:
        """Save a copy of the manager's key and certificate before a demotion replaces them.

        They are archived with the Raft log, which is of no use without them. Raises DiskFailed.
        """
        durable.save_file(self._manager_pem, self.identity.node.read_bytes())

    def set_raft_aside(self) -> Path | None:
        """Move the Raft log and its keys to a new folder in ``set-aside``; return the folder.

        The log moves last and atomically, so this can be repeated after a crash. Raises DiskFailed.
        """
        folder = None
        with durable.write_errors(self.set_aside):
            if self.raft.is_dir() and any(self.raft.iterdir()):
                folder = self.set_aside / str(len(self.logs_set_aside()) + 1)
                while (folder / self.raft.name).exists():  # an operator has deleted earlier ones
                    folder = folder.with_name(str(int(folder.name) + 1))
                self._copy_keys(folder)
                self._move_raft(folder / self.raft.name)
            self._manager_pem.unlink(missing_ok=True)
        self._wipe_raft()
        return folder

    def set_member_aside(self) -> None:
        """Move a member's damaged files to :attr:`damaged`, so that a daemon starts in no cluster.

        The images stay, and so do the files by which the next daemon finds the node's proxy and DNS
        server. It can be repeated after a crash. Raises DiskFailed.
        """
        with durable.write_errors(self.damaged):
            if (self.damaged / self.identity.directory.name).exists():  # of an earlier damage
                self.damaged.rename(self._next_damaged())
            for parent in (self.set_aside, self.damaged):
                durable.make_directory(parent)
            if self.raft.is_dir() and any(self.raft.iterdir()):
                self._move_raft(self.damaged / self.raft.name)
                self._wipe_raft()
            # The fencing tokens in volumes.json would refuse the leader of a restored cluster.
            paths = (self.keyring.path, self._node, self.tasks, self.volumes, self.databases)
            for path in filter(Path.exists, (*paths, self.identity.directory)):
                path.rename(self.damaged / path.name)
            durable.sync_directory(self.damaged)
            durable.sync_directory(self.root)

    def _next_damaged(self) -> Path:
        names = (f"{self.damaged.name}-{number}" for number in itertools.count(1))
        return next(path for path in map(self.damaged.with_name, names) if not path.exists())

    def _copy_keys(self, folder: Path) -> None:
        pem = self._manager_pem if self._manager_pem.exists() else self.identity.node
        node = replace(
            self.load_node(),
            voted=True,
            resetting=False,
            halted=FROM_SET_ASIDE,
            halted_without_state=False,
        )
        files = {
            self.identity.node: pem.read_bytes(),
            self.identity.ca: self.identity.ca.read_bytes(),
            self._node: msgspec.json.encode(node),
        }
        if self.keyring.path.exists():
            files[self.keyring.path] = self.keyring.path.read_bytes()
        for parent in (self.set_aside, folder):
            durable.make_directory(parent)
        for path, data in files.items():
            durable.save_private_file(folder / path.relative_to(self.root), data)
        durable.sync_directory(self.set_aside)

    def _move_raft(self, target: Path) -> None:
        if self.raft.is_mount() or self.raft.is_symlink():  # the log has a disk of its own
            copy = target.with_name(target.name + durable.TEMPORARY)
            for file in filter(Path.is_file, self.raft.iterdir()):
                durable.save_private_file(copy / file.name, file.read_bytes())
            durable.make_directory(copy)
            copy.rename(target)
        else:
            self.raft.rename(target)
        durable.sync_directory(target.parent)

    def logs_set_aside(self) -> list[Path]:
        """The folders that hold a log of this node's time as a manager."""
        return sorted(log.parent for log in self.set_aside.glob(f"*/{self.raft.name}"))

    def _wipe_raft(self) -> None:
        """Delete the Raft log atomically, so that no member starts on a part of it."""
        with suppress(OSError):  # there is none, or a disk of its own is mounted there
            self.raft.rename(self._former_raft)
        durable.sync_directory(self.root)
        shutil.rmtree(self._former_raft, ignore_errors=True)
        shutil.rmtree(self.raft, ignore_errors=True)
        self.reserve.remove()

    def wipe_set_aside(self) -> None:
        shutil.rmtree(self.set_aside, ignore_errors=True)

    def wipe_data(self) -> None:
        """Delete the images and the earlier logs, which may exist nowhere else."""
        self.wipe_set_aside()
        shutil.rmtree(self.images, ignore_errors=True)
        self.pulled_images.unlink(missing_ok=True)

    def wipe(self) -> None:
        """Delete the member's files. If interrupted, :meth:`prepare` finishes at the next start.

        What :meth:`wipe_data` deletes stays, so a survivor keeps it if its restore or join fails.
        """
        if not self._unfinished_marker.exists():
            self.mark_incomplete()
        self._wipe_raft()
        self.keyring.remove()
        shutil.rmtree(self.identity.directory, ignore_errors=True)
        shutil.rmtree(self.tasks, ignore_errors=True)
        shutil.rmtree(self.forwarding, ignore_errors=True)
        self.volumes.unlink(missing_ok=True)
        self.databases.unlink(missing_ok=True)
        shutil.rmtree(self.backups, ignore_errors=True)
        shutil.rmtree(self.logs, ignore_errors=True)
        shutil.rmtree(self.peaks, ignore_errors=True)
        shutil.rmtree(self.proxy, ignore_errors=True)
        shutil.rmtree(fallback.mirror(self.root), ignore_errors=True)
        (self.root / "acme-ca.pem").unlink(missing_ok=True)
        shutil.rmtree(self.audit_log.directory, ignore_errors=True)
        self._node.unlink(missing_ok=True)
        if not self._leftovers():
            self._unfinished_marker.unlink(missing_ok=True)


class NodeFileStore:
    """Loads and saves ``node.json`` and the last leader's position. Raises Damaged.

    ``configured_addrs`` are the managers from the daemon's settings, as ``host:port``.
    """

    def __init__(self, state: StateDir, node_id: str, configured_addrs: Sequence[str] = ()) -> None:
        self.file = state.load_node()
        self.last_leader = LastLeader(state.last_leader)
        self.node_id = node_id
        self.configured_addrs = tuple(configured_addrs)
        self._state = state

    def update(self, **changes: object) -> None:
        """Change fields of :class:`NodeFile`, in memory even if it raises DiskFailed."""
        self.file = replace(self.file, **changes)
        self._state.save_node(self.file)

    def commit(self, **changes: object) -> None:
        """Change fields of :class:`NodeFile` only if they can be saved. Raises DiskFailed."""
        changed = replace(self.file, **changes)
        self._state.save_node(changed)
        self.file = changed

    def other_managers(self) -> list[Peer]:
        return [peer for peer in self.file.managers if peer.id != self.node_id]

    def manager_addrs(self) -> list[str]:
        """The addresses of the last known managers, then those from the settings."""
        saved_addrs = [peer.addr for peer in self.file.managers]
        return saved_addrs + [addr for addr in self.configured_addrs if addr not in saved_addrs]

    def is_manager(self, node_id: str) -> bool:
        """Whether a node is a listed manager. A certificate is no proof: it outlives a demotion."""
        return any(peer.id == node_id for peer in self.file.managers)
