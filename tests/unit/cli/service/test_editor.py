"""``service edit``, with a script as the editor."""

import pytest

from tests.fakes import swarm

OLD, NEW = (f"sha256:{letter * 64}" for letter in "ab")
READ_AGAIN = f"GET /services/{swarm.service('web')['ID']}"
UPDATE = f"POST /services/{swarm.service('web')['ID']}/update"


@pytest.fixture
def editor(api, tmp_path, monkeypatch):
    """Serves the service web. Sets an editor that runs one command of sed at each start."""
    for route in ("GET /services/web", READ_AGAIN):
        api.on(route, swarm.service("web", image=f"nginx:1.29@{OLD}"))
    api.on(UPDATE, {"Warnings": None})

    def set_edits(*edits):
        (tmp_path / "edits").write_text("\n".join(edits))
        script = f'cd {tmp_path}; cat "$1" >>seen; sed -i "$(head -1 edits)" "$1"; sed -i 1d edits'
        (tmp_path / "editor").write_text(script)
        monkeypatch.setenv("VISUAL", f"sh {tmp_path / 'editor'}")
        return tmp_path / "seen"

    return set_edits


def test_an_edit_keeps_the_digest_and_names_the_version_that_it_has_read(api, cli, editor):
    editor("s/Replicas: 1/Replicas: 3/")
    assert cli("service", "edit", "-d", "web").out == "web\n"
    [sent] = api.sent(UPDATE)
    assert sent.body == swarm.service("web", replicas=3, image=f"nginx:1.29@{OLD}")["Spec"]
    assert sent.query["version"] == "11"


def test_another_tag_gets_its_own_digest(api, cli, editor):
    api.on("GET /distribution/nginx:1.30/json", {"Descriptor": {"digest": NEW}})
    editor("s/1.29/1.30/")
    assert cli("service", "edit", "-d", "web").status == 0
    [sent] = api.sent(UPDATE)
    assert sent.body["TaskTemplate"]["ContainerSpec"]["Image"] == f"nginx:1.30@{NEW}"


@pytest.mark.parametrize("edit", ["", "d", "$a# a comment"])
def test_without_a_change_nothing_is_sent(api, cli, editor, edit):
    editor(edit)
    result = cli("service", "edit", "web")
    assert (result.status, result.err, api.sent(UPDATE)) == (0, "Nothing was changed.\n", [])


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        ("s/Replicas: 1/Replica: 3/", "a service has no Mode.Replicated.Replica"),
        ("s/Replicas: 1/Replicas: many/", "Mode.Replicated.Replicas"),
        ("s/Replicas: 1/Replicas: [/", "line"),
        ("s/Image:/Hostname:/", "Image is missing"),
    ],
)
def test_a_mistake_is_shown_in_the_editor_and_ends_the_command_if_it_stays(
    api, cli, editor, edit, reason
):
    seen = editor(edit)
    result = cli("service", "edit", "web")
    assert (result.status, api.sent(UPDATE)) == (2, [])
    assert reason in result.err
    assert reason in seen.read_text().partition("# Not saved")[2]


def test_a_corrected_mistake_loses_no_other_change(api, cli, editor):
    editor("s/Replicas: 1/Replica: 3/", "s/Replica:/Replicas:/")
    assert cli("service", "edit", "-d", "web").status == 0
    assert api.sent(UPDATE)[0].body["Mode"] == {"Replicated": {"Replicas": 3}}


def changed_meanwhile(api, **changes):
    service = swarm.service("web", **{"image": f"nginx:1.29@{OLD}"} | changes)
    api.on(READ_AGAIN, service | {"Version": {"Index": 12}})


@pytest.mark.parametrize("image", [f"nginx:1.29@{OLD}", f"nginx:1.30@{NEW}"])
def test_an_edit_joins_a_change_of_another_field_or_of_the_status(api, cli, editor, image):
    changed_meanwhile(api, image=image)
    editor("s/Replicas: 1/Replicas: 3/")
    assert cli("service", "edit", "-d", "web").status == 0
    [sent] = api.sent(UPDATE)
    assert sent.body == swarm.service("web", replicas=3, image=image)["Spec"]
    assert sent.query["version"] == "12"


def test_a_change_that_came_first_is_not_overwritten(api, cli, editor):
    changed_meanwhile(api, replicas=2)
    editor("s/Replicas: 1/Replicas: 3/")
    result = cli("service", "edit", "-d", "web")
    assert (result.status, api.sent(UPDATE)) == (4, [])
    assert "Mode.Replicated.Replicas has changed" in result.err


def test_the_rest_of_an_edit_is_saved_after_a_conflict(api, cli, editor):
    changed_meanwhile(api, image=f"nginx:1.31@{NEW}")
    editor("s/Replicas: 1/Replicas: 3/; s/1.29/1.30/", "s/1.30/1.29/")
    assert cli("service", "edit", "-d", "web").status == 0
    [sent] = api.sent(UPDATE)
    assert sent.body == swarm.service("web", replicas=3, image=f"nginx:1.31@{NEW}")["Spec"]
