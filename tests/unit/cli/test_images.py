"""Reading the image archives that engines write."""

import gzip
import io
import json
import tempfile
from unittest import mock

import pytest
from swarmlet.cli.errors import BadValue, CliError, InvalidSpec
from swarmlet.cli.images.archive import ImageArchive
from swarmlet.cli.images.upload import ImageUpload, archive_file, saved_image
from swarmlet.client.api import RemoteError
from swarmlet.client.dial import TlsAddress
from swarmlet.model.images.manifests import OCI_LAYER, OCI_MANIFEST, digest_of, parse_manifest

from tests.fakes.images import attested, descriptor, image_blobs, index_of, oci_archive, tar_of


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


def test_platforms_missing_from_the_archive_are_dropped_from_the_image_index():
    amd, arm = image_blobs(b"amd"), image_blobs(b"arm")
    index = read(oci_archive(*amd, arm[-1], index_of(amd64=amd[-1], arm64=arm[-1], s390x=b"")))
    assert [entry.platform.architecture for entry in index.manifests] == ["amd64"]


def test_files_that_are_no_image_archive_are_refused():
    whole = oci_archive(*image_blobs(bytes(5000)))
    for data in (b"", whole[:3000], gzip.compress(whole), tar_of({"manifest.json": b"[]"})):
        with pytest.raises(InvalidSpec, match="no archive of one image"):
            read(data)


def test_a_missing_folder_for_the_archive_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    missing = pytest.raises(CliError, match=r"temporary file in .*missing")
    with missing, saved_image(None, None, "app:1"):
        pass


def test_an_attestation_without_its_image_is_refused():
    *_, manifest = blobs = image_blobs(b"layer")
    proof = attested(manifest)
    assert len(read(oci_archive(*blobs, *proof)).manifests) == 2
    with pytest.raises(InvalidSpec) as caught:
        read(oci_archive(manifest, *proof))
    assert caught.value.why == "layers are missing"


def layout(blobs, *listed, **more):
    files = {f"blobs/sha256/{digest_of(blob)[7:]}": blob for blob in blobs}
    entries = [descriptor(data, json.loads(data)["mediaType"]) for data in listed] or None
    index = json.dumps({"schemaVersion": 2, "manifests": entries}).encode()
    return tar_of(files | {"index.json": index} | more)


def test_platform_manifests_and_signatures_do_not_count_as_separate_images():
    amd, arm = image_blobs(b"amd"), image_blobs(b"arm", architecture="arm64")
    index = index_of(amd64=amd[-1], arm64=arm[-1])
    signed = json.loads(amd[-1]) | {"subject": descriptor(index, OCI_MANIFEST)}
    cosigned = json.loads(amd[-1]) | {"layers": [descriptor(b"amd", "application/x.signing+json")]}
    extras = [json.dumps(manifest).encode() for manifest in (signed, cosigned)]
    blobs = (*amd, *arm, index, *extras)
    assert len(read(layout(blobs, *extras, amd[-1], index, arm[-1])).manifests) == 2
    with pytest.raises(InvalidSpec) as caught:
        read(layout(blobs, amd[-1], arm[-1], *extras))
    assert caught.value.why == "it has 2 images"


def test_empty_oci_index_falls_back_to_dockers_manifest():
    listing = json.dumps([{"Config": "c", "Layers": ["1"]}]).encode()
    files = {"1": b"one", "c": image_blobs(b"one")[-2], "manifest.json": listing}
    assert len(read(layout((), **files)).layers) == 1


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_an_archive_may_be_compressed_and_come_from_stdin(tmp_path, monkeypatch, pack):
    blobs = image_blobs(b"layer", architecture="s390x")
    data = pack(oci_archive(*blobs))
    (tmp_path / "x").write_bytes(data)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
    for path in (f"{tmp_path}/x", "-"):
        with archive_file(path) as archive:
            assert b"".join(archive.pieces(archive.blobs[digest_of(b"layer")])) == b"layer"
            assert archive.platforms == [{"Architecture": "s390x", "OS": "linux"}]


def test_a_compressed_archive_that_breaks_off_is_refused(tmp_path):
    (tmp_path / "x").write_bytes(gzip.compress(oci_archive(*image_blobs(b"layer")))[:-20])
    with pytest.raises(BadValue, match="cannot read the file"), archive_file(f"{tmp_path}/x"):
        pass


def test_a_refused_push_of_a_remote_client_sends_one_request(monkeypatch):
    app = mock.MagicMock()
    app.client.path = mock.Mock(TlsAddress)

    def refuse(_stream, method, _path):
        if method != "HEAD":  # its response has no message, so the client asks again
            raise RemoteError(403, "refused", code="", advice="")
        return mock.Mock(status=403)

    request = mock.Mock(side_effect=refuse)
    monkeypatch.setattr(ImageUpload, "_request", request)
    with pytest.raises(RemoteError):
        ImageUpload(app, mock.Mock()).run(mock.Mock(blobs={"a": range(1), "b": range(2)}))
    assert request.call_count == 1


def test_the_store_is_asked_only_once_whether_it_has_a_blob(monkeypatch):
    request = mock.Mock(return_value=mock.Mock(status=404))
    monkeypatch.setattr(ImageUpload, "_request", request)
    upload = ImageUpload(mock.MagicMock(), mock.Mock())
    assert [upload.size_in_store("a"), upload.size_in_store("a")] == [None, None]
    assert request.call_count == 1
