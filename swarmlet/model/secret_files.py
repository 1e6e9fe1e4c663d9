"""The files of a container's secrets and configs: their paths, owners and modes."""

import posixpath
from collections.abc import Iterator
from typing import Final

import msgspec

from swarmlet.model.specs import ConfigReference, ContainerSpec, Mount, SecretReference

#: The base folders of relative targets.
SECRETS_AT: Final = "/run/secrets"
CONFIGS_AT: Final = "/"

#: The mode bits that are used. Go stores the others (setuid and the like) at other positions.
PERMISSIONS: Final = 0o777

#: Go's mode bit of a folder: the data is an archive (:mod:`.file_archives`), which is unpacked.
#: Every client and every release passes a mode on, whereas they would drop a field of our own.
UNPACK: Final = 1 << 31


class ContainerFile(msgspec.Struct, frozen=True, kw_only=True):
    """The file of a secret or config. ``path`` is absolute; ``mode`` is permission bits."""

    kind: str
    ident: str
    name: str
    path: str
    uid: int
    gid: int
    mode: int
    is_archive: bool = False
    #: Whether the reference names a user. If not, an archive's files get one on the node.
    has_owner: bool = True

    @property
    def key(self) -> str:
        """A key that is equal for files that differ only in their paths."""
        return f"{self.ident}.{self.uid}.{self.gid}.{self.mode:o}"


def files_of(container: ContainerSpec) -> list[ContainerFile]:
    return [
        ContainerFile(
            kind=kind,
            ident=ident,
            name=name,
            path=path_of(reference),
            uid=int(reference.file.uid or 0),
            gid=int(reference.file.gid or 0),
            mode=reference.file.mode & PERMISSIONS,
            is_archive=is_unpacked(reference),
            has_owner=bool(reference.file.uid),
        )
        for kind, ident, name, reference in _references(container)
        if reference.file is not None
    ]


def is_unpacked(reference: SecretReference | ConfigReference) -> bool:
    return reference.file is not None and bool(reference.file.mode & UNPACK)


def has_archives(container: ContainerSpec) -> bool:
    return any(map(is_unpacked, container.secrets)) or any(map(is_unpacked, container.configs))


def mount_at(container: ContainerSpec, path: str) -> Mount | None:
    """The container's mount with this target, if any.

    An archive for that path is unpacked into the mount's volume, and not mounted itself.
    """
    return next((m for m in container.mounts if posixpath.normpath(m.target) == path), None)


def payloads_of(container: ContainerSpec) -> frozenset[str]:
    return frozenset(
        ident for _, ident, _, reference in _references(container) if reference.file is not None
    )


def path_of(reference: SecretReference | ConfigReference) -> str:
    """The absolute path of a secret's or config's file in the container."""
    name = reference.file.name if reference.file else ""
    start = SECRETS_AT if isinstance(reference, SecretReference) else CONFIGS_AT
    return posixpath.normpath(posixpath.join(start, name))


def _references(
    container: ContainerSpec,
) -> Iterator[tuple[str, str, str, SecretReference | ConfigReference]]:
    for secret in container.secrets:
        yield "secret", secret.secret_id, secret.secret_name, secret
    for config in container.configs:
        yield "config", config.config_id, config.config_name, config
