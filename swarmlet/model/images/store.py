"""Names, limits and settings of the cluster's image store (docs/images.md)."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from swarmlet.model.labels import Label, LabelGroup, Place, never
from swarmlet.model.naming import familiar_image_name
from swarmlet.model.quantities import NANOS, parse_bool, parse_count, parse_duration, quote_input

#: The store takes the first free port. Only root can bind them, so no local user can pose as it.
STORE_PORTS: Final = range(377, 387)
STORE_HOST: Final = "127.0.0.1"
STORE_USER: Final = "swarmlet"
STORE_ADDRESSES: Final = frozenset(
    f"{host}:{port}" for host in (STORE_HOST, "localhost") for port in STORE_PORTS
)

MAX_IMAGES: Final = 2_000
MAX_TAGS: Final = 100
MAX_BLOBS: Final = 512
MAX_BLOB_BYTES: Final = 32 << 30
MAX_MANIFEST_BYTES: Final = 4 << 20
MAX_COPIES: Final = 16

#: Engines allow 255 characters, the store's address included.
MAX_NAME: Final = 240

DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
TAG: Final = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}")
_REPOSITORY: Final = re.compile(r"[a-z0-9]+(?:(?:[._/]|__|-+)[a-z0-9]+)*")
_REGISTRY: Final = re.compile(r"(https?://)?([a-z0-9][a-z0-9.-]*(?::[0-9]{1,5})?)/?")

_REFUSAL: Final = re.compile(r": (denied|unauthorized): ")

HUB: Final = "docker.io"

#: The message for a tag that was pushed to the cluster.
FROM_STORE: Final = "its digest is from the cluster's store, and no registry was asked"

OCI_INDEX: Final = "application/vnd.oci.image.index.v1+json"
INDEX_TYPES: Final = (OCI_INDEX, "application/vnd.docker.distribution.manifest.list.v2+json")


def is_repository(name: str) -> bool:
    """Whether the store accepts a repository name."""
    return len(name) <= MAX_NAME and _REPOSITORY.fullmatch(name) is not None


class ImageReference(NamedTuple):
    """An image's name in parts. ``name`` is as users write it; tag or digest may be ""."""

    name: str
    tag: str = ""
    digest: str = ""

    @classmethod
    def parse(cls, image: str) -> "ImageReference":
        """Split an image name, without validation. The store's address is dropped."""
        first, _, rest = image.partition("/")
        tagged, _, digest = (rest if first in STORE_ADDRESSES else image).partition("@")
        name, _, tag = familiar_image_name(tagged).rpartition(":")
        return cls(name, "" if digest and not tagged.endswith(f":{tag}") else tag, digest)

    @property
    def repository(self) -> str:
        """The image's name in the store, where the colon before a registry's port is invalid."""
        return self.name.replace(":", "__")

    @property
    def image_id(self) -> str:
        """The ID that a pinned image has in the store."""
        return f"{self.repository}@{self.digest}"

    @property
    def registry(self) -> str:
        """The registry from which an engine would pull the image."""
        first, slash, _ = self.name.partition("/")
        return first if slash and ("." in first or ":" in first or first == "localhost") else HUB

    @property
    def is_valid(self) -> bool:
        """Whether the store could have an image of this name."""
        return (
            is_repository(self.repository)
            and bool(TAG.fullmatch(self.tag) if self.tag else self.digest)
            and bool(not self.digest or DIGEST.fullmatch(self.digest))
        )


def refuses_login(reference: ImageReference, status: int, message: str) -> bool:
    """Whether an engine's error in a look-up says that the login is wrong or has expired."""
    # Engine 20.10 answers 500 if a token service refuses, and has the registry's code in its text.
    is_refusal = status in {401, 403} or (status == 500 and bool(_REFUSAL.search(message)))
    # Docker Hub also refuses a good login for a name that it lacks, such as a loaded image's.
    return is_refusal and reference.registry != HUB


# --- settings -----------------------------------------------------------------------------------


class ImageSettings(NamedTuple):
    """The cluster's labels ``swarmlet.images.…``. ``keep`` is in seconds.

    ``cache`` has the URL of each registry that is cached, by its name. ``mirror``: the store keeps
    copies of registries' images. ``is_keep_set``: the user has chosen ``keep``.
    """

    copies: int
    keep: int
    cache: Mapping[str, str]
    worker_push: bool
    mirror: bool
    is_keep_set: bool


def _parse_copies(text: str) -> int:
    if not 1 <= (copies := parse_count(text)) <= MAX_COPIES:
        raise ValueError(f"a number from 1 to {MAX_COPIES} is wanted, not {quote_input(text)}")
    return copies


def _parse_keep(text: str) -> int:
    if (seconds := parse_duration(text) // NANOS) < 1:
        raise ValueError(f"a time of 1s or more is wanted, not {quote_input(text)}")
    return seconds


def _parse_registries(text: str) -> dict[str, str]:
    urls: dict[str, str] = {}
    for entry in filter(None, map(str.strip, text.split(","))):
        match = _REGISTRY.fullmatch(entry)
        if match is None or ImageReference(f"{match[2]}/x").registry != match[2]:
            raise ValueError(
                f"registries such as docker.io,ghcr.io are wanted, not {quote_input(entry)}"
            )
        host = f"registry-1.{HUB}" if match[2] == HUB else match[2]
        urls[match[2]] = (match[1] or "https://") + host
    return urls


_COPIES: Final = Label(
    "swarmlet.images.copies",
    _parse_copies,
    "--image-copies",
    "N",
    "Number of nodes that hold each image of the cluster's store (default 2).",
    places=(Place.CLUSTER,),
    since="0.2",
)
_KEEP: Final = Label(
    "swarmlet.images.keep",
    _parse_keep,
    "--image-keep",
    "TIME",
    "Time for which the cluster keeps an image that no service needs (default 24h).",
    places=(Place.CLUSTER,),
    since="0.2",
)
_CACHE: Final = Label(
    "swarmlet.images.cache",
    _parse_registries,
    "--image-cache",
    "REGISTRIES",
    "Let nodes get public images from each other for these registries, such as docker.io,ghcr.io.",
    places=(Place.CLUSTER,),
    since="0.2",
)
_WORKER_PUSH: Final = Label(
    "swarmlet.images.worker-push",
    parse_bool,
    "--image-worker-push",
    "true|false",
    "Let workers accept pushes too. A worker can then replace the image of any tag.",
    places=(Place.CLUSTER,),
    since="0.2",
)
_MIRROR: Final = Label(
    "swarmlet.images.mirror",
    parse_bool,
    "--image-mirror",
    "true|false",
    "Store a copy of each service's image, so that recovery needs no registry (default true).",
    places=(Place.CLUSTER,),
    since="0.5",
    needs_upgrade=never,
)
GROUP: Final = LabelGroup((_COPIES, _KEEP, _CACHE, _WORKER_PUSH, _MIRROR))


def read_settings(labels: Mapping[str, str]) -> ImageSettings:
    """The image settings in a cluster's labels; a malformed label counts as its default."""
    return ImageSettings(
        copies=_COPIES.get(labels, 2),
        keep=_KEEP.get(labels, 24 * 3600),
        cache=_CACHE.get(labels, {}),
        worker_push=bool(_WORKER_PUSH.read(labels)),
        mirror=_MIRROR.read(labels) is not False,
        is_keep_set=_KEEP.read(labels) is not None,
    )
