"""The archives that engines write."""

import gzip
import json
import tempfile

import pytest
from swarmlet.cli.errors import CliError, InvalidSpec
from swarmlet.cli.image.archive import ImageArchive
from swarmlet.cli.image.upload import push_from_engine
from swarmlet.model.manifests import OCI_LAYER, digest_of, parse_manifest

from tests.fakes.images import image_blobs, index_of, oci_archive, tar_of


def read(data):
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(data)
        archive = ImageArchive(file, "x.tar")
        for digest, span in archive.blobs.items():
            assert digest_of(b"".join(archive.pieces(span))) == digest
        return parse_manifest(archive.manifests[-1])


def test_saved_layers_keep_their_compression():
    listing = json.dumps([{"Config": "c", "Layers": ["1", "2"]}]).encode()
    files = {"1": b"one", "2": gzip.compress(b"two"), "c": image_blobs(b"one", b"two")[-2]}
    manifest = read(tar_of(files | {"manifest.json": listing}))
    assert [layer.media_type for layer in manifest.layers] == [OCI_LAYER, f"{OCI_LAYER}+gzip"]


def test_an_index_loses_the_platforms_that_the_engine_did_not_have():
    amd, arm = image_blobs(b"amd"), image_blobs(b"arm")
    index = read(oci_archive(*amd, arm[-1], index_of(amd64=amd[-1], arm64=arm[-1], s390x=b"")))
    assert [entry.platform.architecture for entry in index.manifests] == ["amd64"]


def test_other_files_are_refused():
    whole = oci_archive(*image_blobs(bytes(5000)))
    for data in (b"", whole[:3000], gzip.compress(whole), tar_of({"manifest.json": b"[]"})):
        with pytest.raises(InvalidSpec, match="no archive of one image"):
            read(data)


def test_a_missing_folder_for_the_archive_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with pytest.raises(CliError, match=r"temporary file in .*missing"):
        push_from_engine(None, None, "app:1")
