"""Manifests and indexes of the OCI image format and of Docker's schema 2."""

import hashlib
from typing import Final

import msgspec

from swarmlet.errors import InvalidInput
from swarmlet.model.images.store import DIGEST, INDEX_TYPES, MAX_BLOB_BYTES, MAX_BLOBS, OCI_INDEX

OCI_MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
OCI_CONFIG: Final = "application/vnd.oci.image.config.v1+json"
OCI_LAYER: Final = "application/vnd.oci.image.layer.v1.tar"
MANIFEST_TYPES: Final = (OCI_MANIFEST, "application/vnd.docker.distribution.manifest.v2+json")


class ManifestInvalid(InvalidInput):
    code = "manifest-invalid"


class ImagePlatform(msgspec.Struct, frozen=True, omit_defaults=True):
    architecture: str = ""
    os: str = ""
    variant: str = ""


class Descriptor(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A reference to a blob. One with ``urls`` is not stored in registries."""

    digest: str
    size: int
    media_type: str = ""
    urls: tuple[str, ...] | None = None
    platform: ImagePlatform | None = None
    artifact_type: str = ""
    annotations: dict[str, str] | None = None

    @property
    def is_attestation(self) -> bool:
        """Whether this entry of an index describes another entry instead of a runnable image."""
        return bool(self.attested) or (self.platform is not None and self.platform.os == "unknown")

    @property
    def attested(self) -> str:
        """The digest of the entry that this attestation describes; "" if it names none."""
        return (self.annotations or {}).get("vnd.docker.reference.digest", "")


class Manifest(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """An image with ``config`` and ``layers``, or an index with ``manifests``."""

    schema_version: int
    media_type: str = ""
    artifact_type: str = ""
    config: Descriptor | None = None
    layers: tuple[Descriptor, ...] | None = None
    manifests: tuple[Descriptor, ...] | None = None
    subject: Descriptor | None = None
    annotations: dict[str, str] | None = None

    @property
    def content_type(self) -> str:
        """The manifest's media type, with a default because OCI manifests may omit it."""
        return self.media_type or (OCI_MANIFEST if self.config else OCI_INDEX)

    @property
    def blobs(self) -> list[Descriptor]:
        """The image's configuration and the layers that a registry stores."""
        layers = [layer for layer in self.layers or () if not layer.urls]
        return [self.config, *layers] if self.config else []


class _Settings(msgspec.Struct, rename="pascal"):
    volumes: dict[str, object] | None = None


class _Configuration(msgspec.Struct):
    config: _Settings | None = None


#: Created at import: msgspec can crash if two threads are the first to use a type.
_DECODER: Final = msgspec.json.Decoder(Manifest)
_PLATFORM_DECODER: Final = msgspec.json.Decoder(ImagePlatform)
_CONFIGURATION_DECODER: Final = msgspec.json.Decoder(_Configuration)


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def parse_manifest(data: bytes) -> Manifest:
    """Read a manifest and check its descriptors. Raises ManifestInvalid."""
    try:
        manifest = _DECODER.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
        raise ManifestInvalid(f"the manifest cannot be read: {exc}") from exc
    types = MANIFEST_TYPES if manifest.config else INDEX_TYPES
    is_mixed = manifest.manifests if manifest.config else manifest.layers
    if manifest.schema_version != 2 or manifest.content_type not in types or is_mixed:
        raise ManifestInvalid("the manifest is no image and no index of OCI or Docker's schema 2")
    parts = [*manifest.blobs, *(manifest.manifests or ())]
    require_few_blobs(len(parts))
    for part in filter(None, (*parts, manifest.subject)):
        if not DIGEST.fullmatch(part.digest):
            raise ManifestInvalid(f"the manifest names {part.digest[:80]!r}: no SHA-256 digest")
        if not 0 <= part.size <= MAX_BLOB_BYTES:
            raise ManifestInvalid(f"{part.digest}: a layer has at most {MAX_BLOB_BYTES >> 30} GiB")
    return manifest


def describes(data: bytes, image_id: str) -> bool:
    """Whether this is the manifest of the single image that an engine knows by this ID.

    The classic image store takes the digest of the configuration, containerd that of the manifest.
    """
    try:
        config = parse_manifest(data).config
    except ManifestInvalid:
        return False
    return config is not None and image_id in {config.digest, digest_of(data)}


def parse_platform(config: bytes) -> ImagePlatform:
    """The platform in an image's configuration; empty for an artifact, which may have anything."""
    try:
        return _PLATFORM_DECODER.decode(config)
    except (ValueError, RecursionError):
        return ImagePlatform()


def parse_volumes(config: bytes) -> list[str]:
    """The paths that an image's configuration declares with ``VOLUME``. Raises ManifestInvalid."""
    try:
        settings = _CONFIGURATION_DECODER.decode(config).config or _Settings()
    except (ValueError, RecursionError) as exc:
        raise ManifestInvalid(f"the image's configuration cannot be read: {exc}") from exc
    return sorted(settings.volumes or ())


def require_few_blobs(count: int) -> None:
    """Raise ManifestInvalid if an image has too many layers and manifests."""
    if count > MAX_BLOBS:
        raise ManifestInvalid(f"an image has at most {MAX_BLOBS} layers and manifests")
