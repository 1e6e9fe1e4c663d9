"""``service edit``, with a script as the editor."""

import os

import pytest

from tests.commands.service.helpers import container_spec, create, run, spec, update, writes


@pytest.fixture
def editor(cluster, tmp_path):
    """Creates the service web. Sets an editor that runs one command of sed at each start."""
    create(cluster, "--replicas 1", image=cluster.world.registry.push("nginx:1.29"))
    cluster.world.registry.push("nginx:1.29")  # the tag has moved since
    cluster.env |= {"VISUAL": "sh editor", "PATH": os.defpath}

    def set_edits(*edits):
        (tmp_path / "edits").write_text("\n".join(edits))
        script = 'cat "$1" >>seen; sed -i "$(head -1 edits)" "$1"; sed -i 1d edits'
        (tmp_path / "editor").write_text(script)
        return tmp_path / "seen"

    return set_edits


def with_replicas(service, replicas):
    return service | {"Mode": {"Replicated": {"Replicas": replicas}}}


def test_an_edit_keeps_the_digest_and_all_other_fields(cluster, cli, editor):
    before = spec(cluster)
    editor("s/Replicas: 1/Replicas: 3/")
    assert cli("service", "edit", "-d", "web").out == "web\n"
    assert spec(cluster) == with_replicas(before, 3)


def test_an_edited_image_tag_is_pinned_to_its_own_digest(cluster, editor):
    pinned = cluster.world.registry.push("nginx:1.30")
    editor("s/:1.29/:1.30/")
    cluster.ok("service", "edit", "-d", "web")
    assert container_spec(cluster)["Image"] == pinned


@pytest.mark.parametrize("edit", ["", "d", "$a# a comment"])
def test_an_edit_that_changes_nothing_sends_no_update(cluster, editor, edit):
    editor(edit)
    result = run(cluster, "service edit web")
    assert (result.status, result.err, writes(result)) == (0, "Nothing was changed.\n", [])


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        ("s/Replicas: 1/Replica: 3/", "a service has no Mode.Replicated.Replica"),
        ("s/Replicas: 1/Replicas: many/", "Mode.Replicated.Replicas"),
        ("s/Replicas: 1/Replicas: [/", "line"),
        ("s/Image:/Hostname:/", "Image is missing"),
    ],
)
def test_an_invalid_edit_reopens_the_editor_and_fails_the_command_if_it_is_not_corrected(
    cluster, editor, edit, reason
):
    seen = editor(edit)
    result = run(cluster, "service edit web")
    assert (result.status, writes(result)) == (2, [])
    assert reason in result.err
    assert reason in seen.read_text().partition("# Not saved")[2]


def test_an_edit_is_saved_after_its_mistake_is_corrected_in_the_editor(cluster, editor):
    editor("s/Replicas: 1/Replica: 3/", "s/Replica:/Replicas:/")
    cluster.ok("service", "edit", "-d", "web")
    assert spec(cluster)["Mode"] == {"Replicated": {"Replicas": 3}}


def edit_beside_an_update(cluster, options):
    """Update web while the editor is open. Returns the edit's result, and the spec in between."""

    def stop_after_the_first_read(command, _request):
        if len(command.requests) == 1:
            command.suspend()

    command = cluster.start("service", "edit", "-d", "web", on_request=stop_after_the_first_read)
    cluster.sleep(1)
    update(cluster, options)
    theirs = spec(cluster)
    command.resume()
    return cluster.finish(command), theirs


@pytest.mark.parametrize("options", ["--replicas 1", "--image serves:2"])
def test_an_edit_is_merged_with_a_concurrent_change_of_another_field_or_of_the_status(
    cluster, editor, options
):
    editor("s/Replicas: 1/Replicas: 3/")
    result, theirs = edit_beside_an_update(cluster, options)
    assert (result.status, spec(cluster)) == (0, with_replicas(theirs, 3))


def test_an_edit_does_not_overwrite_a_concurrent_change_of_the_same_field(cluster, editor):
    editor("s/Replicas: 1/Replicas: 3/")
    result, theirs = edit_beside_an_update(cluster, "--replicas 2")
    assert (result.status, spec(cluster)) == (4, theirs)
    assert "Mode.Replicated.Replicas has changed" in result.err


def test_the_rest_of_an_edit_is_saved_after_a_conflict(cluster, editor):
    pinned = cluster.world.registry.push("nginx:1.31")
    editor("s/Replicas: 1/Replicas: 3/; s/:1.29/:1.30/", "s/:1.30/:1.29/")
    result, theirs = edit_beside_an_update(cluster, f"--image {pinned}")
    assert (result.status, spec(cluster)) == (0, with_replicas(theirs, 3))
