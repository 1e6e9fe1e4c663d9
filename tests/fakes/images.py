"""Small images, as blobs and as archives."""

import io
import json
import tarfile

from swarmlet.model.images.manifests import OCI_CONFIG, OCI_LAYER, OCI_MANIFEST, digest_of
from swarmlet.model.images.store import OCI_INDEX


def tar_of(files):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(data), 0o755
            tar.addfile(member, io.BytesIO(data))
    return buffer.getvalue()


def descriptor(data, media_type, **more):
    return {"mediaType": media_type, "digest": digest_of(data), "size": len(data), **more}


def image_blobs(*layers, architecture="amd64"):
    """The blobs of an image: its layers, its configuration, and last its manifest."""
    rootfs = {"type": "layers", "diff_ids": list(map(digest_of, layers))}
    config = json.dumps({"architecture": architecture, "os": "linux", "rootfs": rootfs}).encode()
    manifest = {
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": descriptor(config, OCI_CONFIG),
        "layers": [descriptor(layer, OCI_LAYER) for layer in layers],
    }
    return [*layers, config, json.dumps(manifest).encode()]


def index_of(**manifests):
    """An index of manifests by their architectures."""
    entries = [
        descriptor(data, OCI_MANIFEST, platform={"architecture": name, "os": "linux"})
        for name, data in manifests.items()
    ]
    return json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).encode()


def attested(manifest, statement=b"built at noon"):
    """The blobs of an attestation of an amd64 manifest, and last the index of both."""
    proof = image_blobs(statement, architecture="unknown")
    index = json.loads(index_of(amd64=manifest))
    about = {"vnd.docker.reference.digest": digest_of(manifest)}
    unknown = {"architecture": "unknown", "os": "unknown"}
    index["manifests"] += [descriptor(proof[-1], OCI_MANIFEST, platform=unknown, annotations=about)]
    return [*proof, json.dumps(index).encode()]


def oci_archive(*blobs):
    """An OCI archive of these blobs; the last one is the manifest or index."""
    top = descriptor(blobs[-1], json.loads(blobs[-1])["mediaType"])
    files = {f"blobs/sha256/{digest_of(blob)[7:]}": blob for blob in blobs}
    return tar_of(
        files | {"index.json": json.dumps({"schemaVersion": 2, "manifests": [top]}).encode()}
    )
