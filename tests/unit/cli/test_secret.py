"""``secret`` and ``config`` commands, and the options that give them to services."""

import base64

import pytest
from swarmlet.model.json_types import Json

from tests.fakes import swarm


def _file(name: str, data: bytes | None = None) -> Json:
    """A secret, or with data a config."""
    spec = {"Name": name, "Labels": {"team": "shop"}}
    if data is not None:
        spec["Data"] = base64.b64encode(data).decode()
    when = swarm.ago(60)
    ident = f"file-{name}".ljust(25, "0")
    return {
        "ID": ident,
        "Version": {"Index": 3},
        "CreatedAt": when,
        "UpdatedAt": when,
        "Spec": spec,
    }


@pytest.mark.parametrize("noun", ["secret", "config"])
def test_create_takes_a_file_or_stdin(api, cli, tmp_path, noun):
    """The bytes are sent unchanged, and only the ID is printed."""
    api.on(f"POST /{noun}s/create", (201, {"ID": "f1"}))
    (tmp_path / "key").write_bytes(b"\xff\n")
    assert cli(noun, "create", "-l", "a=b", "site", str(tmp_path / "key")) == (0, "f1\n", "")
    assert cli(noun, "create", "--template-driver", "golang", "t", "-", stdin="x").status == 0
    first, second = (request.body for request in api.sent(f"POST /{noun}s/create"))
    assert first == {"Name": "site", "Labels": {"a": "b"}, "Data": "/wo="}
    assert second == {"Name": "t", "Labels": {}, "Data": "eA==", "Templating": {"Name": "golang"}}


@pytest.mark.parametrize(
    ("data", "said"),
    [
        ("export RESTIC_PASSWORD='s3cret'", ""),
        ("OTHER=$s3cret", ""),
        ("RESTIC_PASSWORD=$s3cret", "single quotes"),
        ("RESTIC_PASSWORD=s3cret\nKEY=s3cret", "line 2"),
    ],
)
def test_create_warns_of_a_secret_with_which_backups_would_fail(api, cli, data, said):
    api.on("POST /secrets/create", (201, {"ID": "f1"}))
    result = cli("secret", "create", "backup", "-", stdin=data)
    assert (result.status, bool(result.err), said in result.err) == (0, bool(said), True)
    assert "s3cret" not in result.err


@pytest.mark.parametrize("noun", ["secret", "config"])
def test_create_warns_of_a_label_without_effect(api, cli, noun):
    api.on(f"POST /{noun}s/create", (201, {"ID": "f1"}))
    result = cli(noun, "create", "-l", "swarmlet.schedule=@daily", "site", "-", stdin="x")
    assert f"swarmlet.schedule: has no effect on {noun}s" in result.err


def test_secret_create_refuses_data_given_as_an_argument(api, cli):
    result = cli("secret", "create", "password", "hunter2")
    assert result.status == 2
    assert "data comes from a file or stdin (-), not from the command line" in result.err
    assert not api.sent("POST /secrets/create")


def test_a_secret_that_exists_or_is_in_use_gets_advice_that_can_be_followed(api, cli):
    api.refuse("POST /secrets/create", 409, "secret key already exists", code="exists")
    assert "a secret cannot change" in cli("secret", "create", "key", "-", stdin="x").err
    api.refuse("DELETE /secrets/key", 400, "secret 'key' is in use", code="invalid")
    assert "update the services without key" in cli("secret", "rm", "key").err
    assert "update the services" not in cli("secret", "rm", "missing").err


def test_endless_file_is_refused_as_too_large(api, cli):
    assert "too large" in cli("config", "create", "zero", "/dev/zero").err
    assert not api.sent("POST /configs/create")


def test_secret_ls_sorts_by_name_and_rm_prints_the_name(api, cli):
    first, second = _file("b"), _file("a")
    api.on("GET /secrets", [first, second])
    lines = cli("secret", "ls", "-f", "label=team=shop").out.splitlines()
    assert [line.split()[:2] for line in lines] == [
        ["ID", "NAME"], [second["ID"], "a"], [first["ID"], "b"]
    ]  # fmt: skip
    assert api.sent("GET /secrets")[0].filters == {"label": ["team=shop"]}
    api.on("DELETE /secrets/a", (204, None))
    assert cli("secret", "rm", "a") == (0, "a\n", "")


def test_inspect_pretty_shows_the_data_of_a_config_but_not_of_a_secret(api, cli):
    api.on("GET /configs/conf", _file("conf", b"listen = 80\n"))
    api.on("GET /secrets/key", _file("key"))
    shown = cli("config", "inspect", "--pretty", "conf").out
    assert shown.endswith("Data:\nlisten = 80\n")
    assert "Labels:       team=shop" in shown
    assert "Data" not in cli("secret", "inspect", "--pretty", "key").out
    assert cli("config", "inspect", "conf").out.startswith("[\n")
    missing = cli("config", "inspect", "none")
    assert missing.status == 3
    assert "swarmlet config create none FILE creates it" in missing.err


def test_service_create_references_secrets_and_configs_as_files(api, cli):
    key, conf = _file("key"), _file("conf", b"x")
    api.on("GET /secrets/key", key)
    api.on("GET /configs/conf", conf)
    api.on("POST /services/create", (201, {"ID": "s1"}))
    long = "source=conf,target=/etc/app.conf,uid=1000,gid=1001,mode=0440"
    done = cli(
        *("service", "create", "-d", "--no-resolve-image"),
        *("--secret", "key", "--config", long, "nginx"),
    )
    assert done.status == 0
    container = api.sent("POST /services/create")[0].body["TaskTemplate"]["ContainerSpec"]
    assert container["Secrets"] == [
        {"SecretID": key["ID"], "SecretName": "key",
         "File": {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o444}}
    ]  # fmt: skip
    assert container["Configs"] == [
        {"ConfigID": conf["ID"], "ConfigName": "conf",
         "File": {"Name": "/etc/app.conf", "UID": "1000", "GID": "1001", "Mode": 0o440}}
    ]  # fmt: skip


def test_added_secret_replaces_the_one_with_the_same_target(api, cli):
    """This is how a secret is rotated."""
    old, new, other = _file("old"), _file("new"), _file("other")
    api.on("GET /secrets/new", new)
    web = swarm.service("web")
    file = {"UID": "0", "GID": "0", "Mode": 0o444}
    web["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"] = [
        {
            "SecretID": stored["ID"],
            "SecretName": stored["Spec"]["Name"],
            "File": {"Name": at, **file},
        }
        for stored, at in ((old, "key"), (other, "token"))
    ]
    api.on("GET /services/web", web)
    api.on(f"POST /services/{web['ID']}/update", {"Warnings": None})
    add = ("--secret-add", "src=new,target=key", "--secret-rm", "other")
    assert cli("service", "update", "-d", *add, "web").status == 0
    [sent] = api.sent(f"POST /services/{web['ID']}/update")
    [secret] = sent.body["TaskTemplate"]["ContainerSpec"]["Secrets"]
    assert (secret["SecretID"], secret["File"]["Name"]) == (new["ID"], "key")


@pytest.mark.parametrize(
    ("option", "why"),
    [
        ("target=/x", "the name of a secret is missing"),
        ("source=key,mode=rw", "permission bits such as 0440"),
        ("source=key,color=red", 'there is no "color"'),
        ("source=key,uid=me", "a whole number"),
    ],
)
def test_invalid_secret_option_fails_before_any_request(api, cli, option, why):
    result = cli("service", "create", "--secret", option, "nginx")
    assert result.status == 2
    assert why in result.err
    assert not api.requests


def test_create_with_a_stack_sets_its_label_and_refuses_another(api, cli):
    api.on("POST /secrets/create", (201, {"ID": "f1"}))
    create = ("secret", "create", "--stack", "shop", "shop_key")
    assert cli(*create, "-l", "com.docker.stack.namespace=blog", stdin="x").status == 2
    assert cli(*create, stdin="x").status == 0
    [request] = api.sent("POST /secrets/create")
    assert request.body["Labels"] == {"com.docker.stack.namespace": "shop"}


def test_secret_rm_prints_the_managers_warning_and_succeeds(api, cli):
    api.on("DELETE /secrets/backup", (204, None))
    api.headers["Swarmlet-Error"] = "the backups of db fail"
    result = cli("secret", "rm", "backup")
    assert (result.status, result.out, "backups of db fail" in result.err) == (0, "backup\n", True)
