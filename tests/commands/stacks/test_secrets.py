"""Secrets and configs of stacks: one version per content, created first, removed when unused."""

import pytest

from tests.commands.stacks.shop import DEPLOY

STACK = """
services:
  web:
    image: "app:1"
    secrets: [key]
    configs:
      - {source: page, target: /srv/index.html, mode: 0440}
secrets:
  key: {file: ./site.key, labels: {team: shop}}
configs:
  page: {content: "hello $$you"}
"""


@pytest.fixture(autouse=True)
def key(shop):
    path = shop.folder / "site.key"
    path.write_bytes(b"s3cret")
    return path


def files(shop):
    return shop.names("secrets") + shop.names("configs")


def test_services_get_versioned_secrets_under_the_files_target_names(shop):
    shop.deploy(STACK)
    [secret] = shop.cluster.world.view.secrets.all()
    [config] = shop.cluster.world.view.configs.all()
    assert (secret.data, config.data) == (b"s3cret", b"hello $you")
    assert secret.spec.labels == {
        "com.docker.stack.namespace": "shop",
        "swarmlet.version-of": "shop_key",
        "team": "shop",
    }
    assert [name.rpartition(".")[0] for name in files(shop)] == ["shop_key", "shop_page"]
    container = shop.container("web")
    file = {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o444}
    assert container["Secrets"] == [
        {"SecretID": secret.id, "SecretName": secret.spec.name, "File": file}
    ]
    assert container["Configs"][0]["File"]["Name"] == "/srv/index.html"
    assert container["Configs"][0]["File"]["Mode"] == 0o440


def test_redeploying_the_same_secrets_changes_nothing(shop):
    shop.deploy(STACK)
    with shop.unchanged(but_history=True):
        assert "service shop_web  unchanged" in shop.deploy(STACK).err


def test_changed_secret_is_rolled_out_and_old_versions_go_when_no_rollback_needs_them(shop, key):
    names = []
    for content in (b"one", b"two", b"three"):
        key.write_bytes(content)
        shop.deploy(STACK)
        names.append(shop.container("web")["Secrets"][0]["SecretName"])
    assert shop.take_starts() == ["web"] * 3
    assert shop.names("secrets") == sorted(names)
    shop.cluster.delete("/swarmlet/stacks/shop/deployments")
    shop.deploy(STACK)
    assert shop.names("secrets") == sorted(names[1:])


def test_stack_rm_removes_secrets_and_configs_after_the_services(shop):
    shop.deploy(STACK)
    lines = shop.run("stack rm --yes shop").err.splitlines()
    removed = [line.split()[1] for line in lines if line.startswith("Removing")]
    assert removed == ["service", "secret", "config", "network"]
    assert files(shop) == []
    shop.run("stack history shop", 3)


def test_stack_rm_warns_of_the_password_of_backups_before_it_asks(shop):
    shop.deploy(STACK.replace("[key]", "[key]\n    volumes: ['data:/d']") + "volumes: {data: }")
    assert "backups" not in shop.run("stack rm shop", 7).err
    [name] = shop.names("secrets")
    shop.run(f"service update -d --backup-to /mnt/backups --backup-secret {name} shop_web")
    assert f"{name} is removed with the stack; its backups" in shop.run("stack rm shop", 7).err
    assert name in files(shop)


def test_stack_rm_tolerates_a_concurrent_removal(shop):
    shop.deploy(STACK)
    command = shop.hold_before_its_first_change("stack", "rm", "--yes", "shop")
    shop.run("service rm shop_web")
    shop.cluster.sleep(5)
    shop.run(f"secret rm {shop.names('secrets')[0]}")
    shop.run("network rm shop_default")
    command.resume()
    result = shop.cluster.finish(command)
    assert (result.status, result.out) == (0, "shop\n")
    assert [line.split()[1] for line in result.err.splitlines()] == ["config"]


@pytest.mark.parametrize(
    "text", [STACK, "services: {web: {image: 'app:1'}}"], ids=["files", "network"]
)
def test_deploy_adopts_objects_that_a_concurrent_deploy_created(shop, text):
    shop.write(text)
    command = shop.hold_before_its_first_change(*DEPLOY, "shop")
    shop.deploy(text)
    with shop.unchanged(but_history=True):
        command.resume()
        assert shop.cluster.finish(command).status == 0, command.err
    assert "created" not in command.err
    assert "shop: 1 service converged" in command.err


def test_unreadable_secret_data_fails_before_anything_is_created(shop, key):
    key.unlink()
    text = STACK.replace('content: "hello $$you"', "environment: NO_SUCH_VARIABLE")
    with shop.unchanged():
        said = shop.deploy(text, status=8).err
        assert f"cannot read the file {key}: No such file or directory" in said
        assert "configs.page.environment: the variable NO_SUCH_VARIABLE is not set" in said
        assert "2 problems, nothing was deployed" in said
        key.write_bytes(b"x" * 600_000)
        said = shop.deploy(STACK.replace("hello $$you", ""), status=8).err
        assert "secret data must be larger than 0 and less than" in said
        assert "config data must be larger than 0 and less than" in said


def test_unreadable_secret_data_is_reported_with_the_other_problems(shop, key):
    key.unlink()
    shop.write(STACK)
    checked = shop.run("stack validate compose.yml")  # it may be on the machine that deploys
    assert "compose.yml:9:15: secrets.key.file: cannot read the file" in checked.err
    with shop.unchanged():
        said = shop.deploy(STACK.replace("image:", "imgae:"), status=8).err
    assert "imgae: unknown key; did you mean image?" in said
    assert "secrets.key.file: cannot read the file" in said


def test_no_secret_is_created_if_an_external_network_is_missing(shop):
    networks = "    networks: [theirs]\nnetworks: {theirs: {external: true}}\nsecrets:\n  key"
    with shop.unchanged():
        refused = shop.deploy(STACK.replace("secrets:\n  key", networks), status=3)
    assert "network theirs does not exist" in refused.err


def test_secret_with_a_fixed_name_cannot_change_its_data(shop, key):
    text = STACK.replace("{file:", "{name: site-key, file:")
    shop.deploy(text)
    assert shop.names("secrets") == ["site-key"]
    key.write_text("another")
    with shop.unchanged():
        said = shop.deploy(text, status=8).err
    assert "the secret site-key cannot be changed as the file says" in said
    assert "remove its name: from the file" in said


def test_external_secret_must_exist(shop):
    text = STACK.replace("{file: ./site.key, labels: {team: shop}}", "{external: true}")
    with shop.unchanged():
        assert "secret key does not exist" in shop.deploy(text, status=3).err
    shop.run("secret create key site.key")
    shop.deploy(text)
    assert shop.container("web")["Secrets"][0]["SecretID"] == shop.cluster.get("/secrets/key")["ID"]


def test_a_stack_remembers_which_mounted_folders_are_data_until_its_volumes_are_removed(shop):
    def deploy(*options, status=0):
        text = "services: {web: {image: 'app:1', volumes: [./data:/data]}}"
        return shop.deploy(text, "--as-compose", *options, status=status).err

    deploy()
    shop.run("stack rm --yes shop")
    assert [name.partition(".")[0] for name in files(shop)] == ["shop_swarmlet-paths"]
    (shop.folder / "data").mkdir()
    (shop.folder / "data/rows").touch()
    assert "restore ./data" in deploy()
    assert "give one of ./data" in deploy("--send", "./dat", status=2)

    # The first record comes back, and must then be the one that counts.
    for option in ("--send", "--no-send"):
        deploy(option, "./data")
        assert bool(shop.container("web").get("Secrets")) == (option == "--send")
        shop.run("stack rm --yes shop")
    deploy()
    assert not shop.container("web").get("Secrets")

    shop.run("stack rm --yes --volumes shop")
    assert files(shop) == []


def test_a_rollback_that_lacks_a_packed_secret_advises_the_deployment_that_packs_it(shop):
    def up(**more):
        web = {"image": "app:1", "pull_policy": "never", **more}
        shop.write({"services": {"web": web}, "secrets": {"pw": {"file": "pw.txt"}}})
        shop.run("compose -p shop up --wait")

    (shop.folder / "pw.txt").write_text("first")
    up(secrets=["pw"])
    up()
    [name] = shop.names("secrets")
    shop.run(f"secret rm {name}")
    assert "deploy that version's files" in shop.cluster.run("stack", "rollback", "shop").err
    up(secrets=["pw"])
    assert shop.names("secrets") == [name]
