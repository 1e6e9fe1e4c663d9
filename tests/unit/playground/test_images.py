"""The lab image is what ``docker save`` would write, and the same on every engine."""

import io
import json
import tarfile

import pytest
from swarmlet.errors import InvalidInput
from swarmlet.playground import api_calls, images


def test_the_image_archive_is_reproducible():
    assert images.build_archive(b"layer", ["a:1"]) == images.build_archive(b"layer", ["a:1"])


def test_an_archive_names_its_tags_and_holds_its_layer(tmp_path):
    tar = tmp_path / "image.tar"
    tar.write_bytes(images.build_archive(b"layer", ["busybox:lab", "busybox:latest"]))
    with tarfile.open(tar) as archive:
        (entry,) = json.load(archive.extractfile("manifest.json") or io.BytesIO())
        layer = archive.extractfile(entry["Layers"][0])
        assert layer is not None
        assert layer.read() == b"layer"
    assert entry["RepoTags"] == ["busybox:lab", "busybox:latest"]
    assert api_calls.is_saved_image(tar)


def test_a_root_file_system_is_not_taken_for_an_image(tmp_path):
    tar = tmp_path / "root.tar"
    with tarfile.open(tar, "w") as archive:
        archive.addfile(tarfile.TarInfo("bin/sh"))
    assert not api_calls.is_saved_image(tar)


def test_a_file_that_is_no_tar_is_refused(tmp_path):
    text = tmp_path / "notes.txt"
    text.write_text("hello")
    with pytest.raises(InvalidInput, match="cannot be read as a tar file"):
        api_calls.is_saved_image(text)
