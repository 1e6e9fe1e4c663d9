"""What an export has fetched from the cluster, and the names of the files in its folder."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from swarmlet.stack.compose.nodes import NodeValue

COMPOSE_FILE: Final = "compose.yaml"
IMAGES_FILE: Final = "images.tar"

#: The folders with the archives of volumes, with their unpacked files, and with secrets, configs
#: and the other files that services mount.
ARCHIVES: Final = "archives"
VOLUMES: Final = "volumes"
FILES: Final = "files"

#: A mapping in a Compose file.
Keys: TypeAlias = dict[str, NodeValue]


class SavedImage(NamedTuple):
    """An image in the export's archive, under its name there."""

    name: str
    user: str = ""
    #: The text of its ``/etc/passwd``.
    passwd: str = ""
    #: The paths that it declares with ``VOLUME``.
    volumes: tuple[str, ...] = ()
    has_health_check: bool = False
    #: It has all programs that the script which unpacks the data needs.
    can_unpack: bool = False
    #: Its tar is a program of its own, and not BusyBox, which drops extended attributes.
    has_full_tar: bool = False


class Contents(NamedTuple):
    """The images and volumes of an export. A volume that is not named here has no data yet."""

    #: By the names in the services' specs.
    images: Mapping[str, SavedImage] = {}
    #: For each image that is not saved, the reason.
    missing_images: Mapping[str, str] = {}
    volumes: frozenset[str] = frozenset()
    #: For each volume whose data is not saved, the reason.
    missing_volumes: Mapping[str, str] = {}
    #: Some files of the volumes have extended attributes or ACLs.
    has_attributes: bool = False


@dataclass
class Remarks:
    """Sentences for the user: what works in another way under Compose, and what is not exported."""

    differences: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)


def without_empty(keys: Keys) -> Keys:
    return {key: value for key, value in keys.items() if value}
