"""``secret`` and ``config`` commands, and the options that give them to services."""

import pytest

from tests.commands.service.helpers import container_spec, create, update


def store(cluster, noun, name, data="x"):
    return cluster.ok(noun, "create", "-l", "team=shop", name, "-", stdin=data).out.strip()


@pytest.mark.parametrize("noun", ["secret", "config"])
def test_create_takes_a_file_or_stdin(cluster, cli, tmp_path, noun):
    """The bytes are sent unchanged, and only the ID is printed."""
    (tmp_path / "key").write_bytes(b"\xff\n")
    result = cli(noun, "create", "-l", "a=b", "site", "key")
    cluster.ok(noun, "create", "--template-driver", "golang", "t", "-", stdin="x")
    first, second = (cluster.get(f"/{noun}s/{name}") for name in ("site", "t"))
    assert result == (0, f"{first['ID']}\n", "")
    assert (first["Spec"]["Labels"], first["Spec"].get("Templating")) == ({"a": "b"}, None)
    assert (second["Spec"]["Labels"], second["Spec"]["Templating"]) == ({}, {"Name": "golang"})
    assert [request.body["Data"] for request in cluster.sent(f"POST /{noun}s/create")] == [
        "/wo=",
        "eA==",
    ]


@pytest.mark.parametrize(
    ("data", "said"),
    [
        ("export RESTIC_PASSWORD='s3cret'", ""),
        ("OTHER=$s3cret", ""),
        ("RESTIC_PASSWORD=$s3cret", "single quotes"),
        ("RESTIC_PASSWORD=s3cret\nKEY=s3cret", "line 2"),
    ],
)
def test_create_warns_of_a_secret_with_which_backups_would_fail(cli, data, said):
    result = cli("secret", "create", "backup", "-", stdin=data)
    assert (result.status, bool(result.err), said in result.err) == (0, bool(said), True)
    assert "s3cret" not in result.err


@pytest.mark.parametrize("noun", ["secret", "config"])
def test_create_warns_of_a_label_without_effect(cli, noun):
    result = cli(noun, "create", "-l", "swarmlet.schedule=@daily", "site", "-", stdin="x")
    assert f"swarmlet.schedule: has no effect on {noun}s" in result.err


def test_a_secret_that_exists_or_is_in_use_gets_advice_that_can_be_followed(cluster, cli):
    store(cluster, "secret", "key")
    create(cluster, "--replicas 0 --secret key")
    assert "a secret cannot change" in cli("secret", "create", "key", "-", stdin="x").err
    assert "update the services without key" in cli("secret", "rm", "key").err
    assert "update the services" not in cli("secret", "rm", "missing").err
    assert "swarmlet secret ls" in cli("secret", "rm", "missing").err


def test_secret_ls_sorts_by_name_and_rm_prints_the_name(cluster, cli):
    ids = {name: store(cluster, "secret", name) for name in ("bravo", "charlie", "alpha")}
    cluster.ok("secret", "create", "unlabelled", "-", stdin="x")
    lines = cli("secret", "ls", "-f", "label=team=shop").out.splitlines()
    assert [line.split()[:2] for line in lines] == [
        ["ID", "NAME"],
        *([ids[name], name] for name in sorted(ids)),
    ]
    assert cli("secret", "rm", "alpha") == (0, "alpha\n", "")
    assert ids["alpha"] not in {secret["ID"] for secret in cluster.get("/secrets")}


def test_inspect_pretty_shows_the_data_of_a_config_but_not_of_a_secret(cluster, cli):
    store(cluster, "config", "conf", "listen = 80\n")
    store(cluster, "secret", "key")
    shown = cli("config", "inspect", "--pretty", "conf").out
    assert shown.endswith("Data:\nlisten = 80\n")
    assert "Labels:       team=shop" in shown
    assert "Data" not in cluster.ok("secret", "inspect", "--pretty", "key").out
    assert cli("config", "inspect", "conf").out.startswith("[\n")
    missing = cli("config", "inspect", "none")
    assert missing.status == 3
    assert "swarmlet config create none FILE creates it" in missing.err


def test_service_create_references_secrets_and_configs_as_files(cluster):
    key = store(cluster, "secret", "key")
    conf = store(cluster, "config", "conf")
    long = "source=conf,target=/etc/app.conf,uid=1000,gid=1001,mode=0440"
    create(cluster, f"--replicas 0 --secret key --config {long}")
    assert container_spec(cluster)["Secrets"] == [
        {
            "SecretID": key,
            "SecretName": "key",
            "File": {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o444},
        }
    ]
    assert container_spec(cluster)["Configs"] == [
        {
            "ConfigID": conf,
            "ConfigName": "conf",
            "File": {"Name": "/etc/app.conf", "UID": "1000", "GID": "1001", "Mode": 0o440},
        }
    ]


def test_added_secret_replaces_the_one_with_the_same_target(cluster):
    """This is how a secret is rotated."""
    ids = {name: store(cluster, "secret", name) for name in ("old", "new", "other")}
    create(cluster, "--replicas 0 --secret src=old,target=key --secret src=other,target=token")
    update(cluster, "--secret-add src=new,target=key --secret-rm other")
    [secret] = container_spec(cluster)["Secrets"]
    assert (secret["SecretID"], secret["File"]["Name"]) == (ids["new"], "key")


def test_create_with_a_stack_sets_its_label_and_refuses_another(cluster, cli):
    words = ("secret", "create", "--stack", "shop", "shop_key")
    assert cli(*words, "-l", "com.docker.stack.namespace=blog", stdin="x").status == 2
    assert cli(*words, stdin="x").status == 0
    [secret] = cluster.get("/secrets")
    assert secret["Spec"]["Labels"] == {"com.docker.stack.namespace": "shop"}


def test_secret_rm_prints_the_managers_warning_and_succeeds(cluster, cli):
    store(cluster, "secret", "backup", "RESTIC_PASSWORD=x")
    create(cluster, "--mount src=data,dst=/data --backup-to /backups --backup-secret backup")
    result = cli("secret", "rm", "backup")
    assert (result.status, result.out) == (0, "backup\n")
    assert "backups of web fail" in result.err
