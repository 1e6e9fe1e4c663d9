"""Turns the volumes, secrets and configs of a container into mounts of the export's folder."""

import posixpath
import re
from collections.abc import Iterator

from swarmlet.cli.stacks.export.core.contents import (
    FILES,
    VOLUMES,
    Contents,
    Keys,
    Remarks,
    SavedImage,
    without_empty,
)
from swarmlet.model import users
from swarmlet.model.access import viewer_socket
from swarmlet.model.api.stacks import ExportedReplica, StackExport
from swarmlet.model.file_archives import ArchiveEntry, EntryKind, read_archive
from swarmlet.model.secret_files import ContainerFile, files_of, mount_at
from swarmlet.model.specs import BindOptions, ContainerSpec, Mount, TmpfsOptions, VolumeOptions
from swarmlet.model.system_paths import is_system_path, is_within
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.labels import holds_local_data, is_local_volume
from swarmlet.stack.compose.engine_socket import PEERS_TARGET


def volumes_to_save(export: StackExport) -> list[str]:
    replicas = (replica for service in export.services for replica in service.replicas)
    mounts = (mount for replica in replicas for mount in _wanted_mounts(replica.container))
    return sorted({mount.source for mount in mounts if is_local_volume(mount)})


def _wanted_mounts(container: ContainerSpec) -> Iterator[Mount]:
    is_viewer = viewer_socket.LABEL.read(container.labels)
    for mount in container.mounts:
        only_places_tasks = is_anchor(mount.source) or mount.target == PEERS_TARGET
        # In the cluster it could only read. The engine's own socket would make it root.
        is_socket = viewer_socket.normalize_path(mount.source) in viewer_socket.DOCKER_SOCKETS
        if not (only_places_tasks or (is_viewer and is_socket)):
            yield mount


class MountTranslator:
    """Translates the mounts of services, and collects the files and volumes that they need."""

    def __init__(self, contents: Contents, remarks: Remarks) -> None:
        self._contents = contents
        self._remarks = remarks
        #: Their paths begin at the project's folder.
        self.files: list[ArchiveEntry] = []
        #: The top-level ``volumes`` of the Compose file.
        self.volumes: Keys = {}

    def keys_for(self, name: str, replica: ExportedReplica) -> Keys:
        """Build the Compose keys ``volumes`` and ``tmpfs`` for one replica.

        Raises ValueError if a secret that should be an archive is not one.
        """
        container = replica.container
        mounts = list(_wanted_mounts(container))
        items = [self._item(name, mount) for mount in mounts if mount.type != "tmpfs"]
        items += self._file_items(name, replica)
        image = self._contents.images.get(container.image)
        named = [item.target for item in mounts if item.source or item.type == "tmpfs"]
        named += replica.files
        anonymous = {m.target for m in mounts if m.type == "volume" and not m.source}
        for path in image.volumes if image else ():
            if not any(is_within(target, path) for target in named):
                anonymous.add(path)
        for path in sorted(anonymous):
            self._remarks.missing.append(f"{name}: the files of its anonymous volume at {path}")
        return {"volumes": items, "tmpfs": [_tmpfs(m) for m in mounts if m.type == "tmpfs"]}

    def _item(self, name: str, mount: Mount) -> Keys:
        if mount.type != "volume":
            return self._path_of_node(name, mount)
        options = mount.volume_options or VolumeOptions()
        if mount.source in self._contents.volumes:
            path = posixpath.normpath(f"{VOLUMES}/{mount.source}/{options.subpath}")
            # The folder does not exist yet when Compose creates the container.
            return _bind(
                f"./{path}", mount.target, {"create_host_path": True}, read_only=mount.read_only
            )
        if mount.source:
            self.volumes[mount.source] = self._declaration(name, mount, options)
        keys: Keys = {
            "type": "volume",
            "source": mount.source,
            "target": mount.target,
            "read_only": mount.read_only,
            "volume": without_empty({"nocopy": options.no_copy, "subpath": options.subpath}),
        }
        return without_empty(keys)

    def _path_of_node(self, name: str, mount: Mount) -> Keys:
        if not is_system_path(mount.source):
            self._remarks.missing.append(
                f"{name}: {mount.source} of its node; copy it to the same path"
            )
        # Compose then refuses to start, where the service would get an empty folder.
        options: Keys = {"create_host_path": False}
        if propagation := (mount.bind_options or BindOptions()).propagation:
            options["propagation"] = propagation
        return _bind(mount.source, mount.target, options, read_only=mount.read_only)

    def _declaration(self, name: str, mount: Mount, options: VolumeOptions) -> Keys:
        volume = mount.source
        if volume in self._contents.missing_volumes:
            return {"external": True}  # or the service would start on an empty one
        driver = options.driver_config
        if driver is None or is_local_volume(mount):
            self._remarks.differences.append(
                f"{name}: no node has volume {volume}, so it starts empty"
            )
            return {"name": volume}
        if holds_local_data(mount):
            self._remarks.missing.append(f"{name}: volume {volume}, a device or folder of its node")
        elif driver.options.get("type") != "tmpfs":
            self._remarks.differences.append(
                f"{name}: volume {volume} is the same storage as in the cluster, and not a copy"
            )
        return without_empty({"name": volume, "driver": driver.name, "driver_opts": driver.options})

    def _file_items(self, name: str, replica: ExportedReplica) -> Iterator[Keys]:
        container = replica.container
        taken = set[str]()
        for file in files_of(container):
            if file.is_archive and (mount := mount_at(container, file.path)):
                if mount.source not in self._contents.volumes:  # else they are in its archive
                    self._remarks.missing.append(f"{name}: the files that were sent to {file.path}")
                continue
            own_name = re.sub(r"[^\w.-]", "_", posixpath.basename(file.path))
            while own_name.lower() in taken:  # a laptop's disk may ignore case
                own_name += "_"
            taken.add(own_name.lower())
            top = (FILES, name, own_name)
            image = self._contents.images.get(container.image)
            for entry in _entries(file, replica.files[file.path], container, image):
                self.files.append(entry._replace(path=(*top, *entry.path)))
            yield _bind(
                "/".join((".", *top)), file.path, {"create_host_path": False}, read_only=True
            )


def _bind(source: str, target: str, options: Keys, *, read_only: bool) -> Keys:
    return without_empty(
        {
            "type": "bind",
            "source": source,
            "target": target,
            "read_only": read_only,
            "bind": options,
        }
    )


def _tmpfs(mount: Mount) -> str:
    options = mount.tmpfs_options or TmpfsOptions()
    flags = ["ro" if mount.read_only else "rw", *map("=".join, options.options)]
    if options.size_bytes:
        flags.append(f"size={options.size_bytes}")
    if options.mode:
        flags.append(f"mode={options.mode:o}")
    return f"{mount.target}:{','.join(flags)}"


def _entries(
    file: ContainerFile, data: bytes, container: ContainerSpec, image: SavedImage | None
) -> list[ArchiveEntry]:
    """The files of a secret or config, with the owners and modes that a task sees."""
    if not file.is_archive:
        return [ArchiveEntry((), EntryKind.FILE, file.mode, file.uid, file.gid, data)]
    entries = read_archive(data)
    owner = (file.uid, file.gid) if file.has_owner else _user_of(container, image)
    if owner is None:
        # Whoever the container's user is, it must be able to read them.
        return [
            entry._replace(mode=entry.mode | (entry.mode >> 6 & 0o5) * 0o11) for entry in entries
        ]
    uid, gid = owner
    if uid == 0 and not file.has_owner:
        return entries
    return [entry._replace(uid=uid, gid=entry.gid if gid is None else gid) for entry in entries]


def _user_of(container: ContainerSpec, image: SavedImage | None) -> tuple[int, int | None] | None:
    """The ID of a container's user, and of its group if it names one; None if it is unknown."""
    text = container.user or ((image.user or "root") if image else "")
    name, _, group = text.partition(":")
    uid = 0 if name == "root" else users.number_of(name)
    gid = users.number_of(group)
    if uid is not None:
        return uid, gid
    ids = users.ids_in_passwd(image.passwd, name) if image else None
    return (ids[0], gid) if ids and gid is not None else ids
