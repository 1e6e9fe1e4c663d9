"""Secrets and configs of stacks: one version per content, created first, removed when unused."""

import base64
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi, Request
from tests.unit.cli.conftest import Cli

STACK = """
services:
  web:
    image: "nginx:1.29"
    secrets: [key]
    configs:
      - {source: page, target: /srv/index.html, mode: 0440}
secrets:
  key: {file: ./site.key, labels: {team: shop}}
configs:
  page: {content: "hello $$you"}
"""


class Cluster:
    """A fake store of secrets, configs and services behind the API."""

    def __init__(self, api: FakeApi) -> None:
        self.api = api
        self.files: dict[str, list[Json]] = {"secrets": [], "configs": []}
        self.services: list[Json] = []
        for kind in self.files:
            api.on(f"GET /{kind}", partial(self._list, kind))
            api.on(f"POST /{kind}/create", partial(self.create, kind))
        api.on("GET /services", lambda _: self.services)
        api.on("POST /services/create", self.run)

    def _list(self, kind: str, request: Request) -> Json:
        labels = request.filters.get("label", [])
        return [
            stored
            for stored in self.files[kind]
            if set(labels) <= {f"{k}={v}" for k, v in stored["Spec"]["Labels"].items()}
        ]

    def create(self, kind: str, request: Request) -> Json:
        ident = f"{kind}{len(self.api.requests)}"
        spec = {key: value for key, value in request.body.items() if key != "Data"}
        self.files[kind].append({"ID": ident, "Version": {"Index": 5}, "Spec": spec})
        self.api.on(f"GET /{kind}/{ident}", {"ID": ident, "Spec": request.body})
        self.api.on(f"DELETE /{kind}/{ident}", lambda _: self._remove(kind, ident))
        return 201, {"ID": ident}

    def _remove(self, kind: str, ident: str) -> Json:
        self.files[kind] = [stored for stored in self.files[kind] if stored["ID"] != ident]
        return 204, None

    def run(self, request: Request) -> Json:
        service = swarm.service(request.body["Name"])
        service["Spec"] = request.body
        self.services = [service]
        self.api.on(f"GET /services/{service['ID']}", service)
        self.api.on(f"POST /services/{service['ID']}/update", self._update)
        self.api.on(f"DELETE /services/{service['ID']}", None)
        self.api.on("GET /tasks", [swarm.task(service, 1)])
        return 201, {"ID": service["ID"]}

    def _update(self, request: Request) -> Json:
        service = self.services[0]
        service |= {"PreviousSpec": service["Spec"], "Spec": request.body}
        return {"Warnings": None}

    def names(self) -> list[str]:
        return [stored["Spec"]["Name"] for kind in self.files.values() for stored in kind]


@pytest.fixture
def cluster(api):
    return Cluster(api)


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "stack.yml"
    path.write_text(STACK)
    (tmp_path / "site.key").write_bytes(b"s3cret")
    return path


def _deploy(cli: Cli, file: Path, status: int = 0) -> str:
    result = cli("stack", "deploy", "--resolve-image", "never", "-c", str(file), "shop")
    assert result.status == status, result.err
    return result.err


def test_services_get_versioned_secrets_under_the_files_target_names(api, cli, cluster, file):
    _deploy(cli, file)
    [secret] = api.sent("POST /secrets/create")
    [config] = api.sent("POST /configs/create")
    assert base64.b64decode(secret.body["Data"]) == b"s3cret"
    assert base64.b64decode(config.body["Data"]) == b"hello $you"
    assert secret.body["Labels"] == {
        "com.docker.stack.namespace": "shop", "swarmlet.version-of": "shop_key", "team": "shop"
    }  # fmt: skip
    container = cluster.services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]
    names = cluster.names()
    assert [name.rpartition(".")[0] for name in names] == ["shop_key", "shop_page"]
    assert container["Secrets"] == [
        {"SecretID": cluster.files["secrets"][0]["ID"], "SecretName": names[0],
         "File": {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o444}}
    ]  # fmt: skip
    assert container["Configs"][0]["File"]["Name"] == "/srv/index.html"
    assert container["Configs"][0]["File"]["Mode"] == 0o440


def test_redeploying_the_same_secrets_changes_nothing(api, cli, cluster, file):
    _deploy(cli, file)
    before = cluster.names()
    assert "service shop_web  unchanged" in _deploy(cli, file)
    assert cluster.names() == before
    assert len(api.sent("POST /secrets/create")) == 1


def test_changed_secret_is_rolled_out_and_old_versions_are_removed(cli, cluster, file):
    """The previous version stays, because a rollback needs it."""
    keys = []
    for content in (b"one", b"two", b"three"):
        (file.parent / "site.key").write_bytes(content)
        _deploy(cli, file)
        keys.append(cluster.services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0])
    assert len({key["SecretID"] for key in keys}) == 3
    assert cluster.names()[:-1] == [key["SecretName"] for key in keys[1:]]


def test_stack_rm_removes_secrets_and_configs_after_the_services(api, cli, cluster, file):
    _deploy(cli, file)
    network = swarm.network("shop_default")
    api.on(f"DELETE /networks/{network['Id']}", (204, None))
    api.on("GET /tasks", [])
    assert cli("stack", "rm", "--yes", "shop").status == 0
    assert cluster.names() == []
    removed = [r.path.split("/")[1] for r in api.requests if r.method == "DELETE"]
    assert removed == ["services", "swarmlet", "secrets", "configs", "networks"]


def test_stack_rm_warns_of_the_password_of_backups_before_it_asks(cli, cluster, file):
    _deploy(cli, file)
    assert "backups" not in cli("stack", "rm", "shop").err
    name = cluster.names()[0]
    cluster.services[0]["Spec"]["Labels"]["swarmlet.backup.secret"] = name
    assert f"{name} is removed with the stack; its backups" in cli("stack", "rm", "shop").err
    assert name in cluster.names()


def test_stack_rm_tolerates_a_concurrent_removal(api, cli, cluster, file):
    _deploy(cli, file)
    secret, service = cluster.files["secrets"][0]["ID"], cluster.services[0]["ID"]
    api.on("GET /tasks", [])
    api.on(f"DELETE /secrets/{secret}", (404, {"message": f"secret {secret} not found"}))
    api.on(f"DELETE /services/{service}", (404, {"message": f"service {service} not found"}))
    result = cli("stack", "rm", "--yes", "shop")
    assert (result.status, result.out) == (0, "shop\n")
    assert [line.split()[1] for line in result.err.splitlines()] == ["config"]


def test_deploy_adopts_objects_that_a_concurrent_deploy_created(api, cli, cluster, file):
    network = swarm.network("shop_default")
    taken = (409, {"message": "it already exists", "code": "exists"})

    def second(act: Callable[[Request], Json]) -> Callable[[Request], Json]:
        return lambda request: (act(request), taken)[1]

    api.on("GET /networks", [])
    api.on("POST /networks/create", second(lambda _: api.on("GET /networks", [network])))
    for kind in cluster.files:
        api.on(f"POST /{kind}/create", second(partial(cluster.create, kind)))
    api.on("POST /services/create", second(cluster.run))
    stderr = _deploy(cli, file)
    assert "created" not in stderr
    assert "service shop_web  unchanged" in stderr


def test_unreadable_secret_data_fails_before_anything_is_created(api, cli, cluster, file):
    (file.parent / "site.key").unlink()
    text = STACK.replace('content: "hello $$you"', "environment: NO_SUCH_VARIABLE")
    file.write_text(text)
    stderr = _deploy(cli, file, status=8)
    assert f"cannot read the file {file.parent}/site.key: No such file or directory" in stderr
    assert "configs.page.environment: the variable NO_SUCH_VARIABLE is not set" in stderr
    assert "2 problems, nothing was deployed" in stderr
    file.write_text(STACK.replace("hello $$you", ""))
    (file.parent / "site.key").write_bytes(b"x" * 600_000)
    stderr = _deploy(cli, file, status=8)
    assert "secret data must be larger than 0 and less than" in stderr
    assert "config data must be larger than 0 and less than" in stderr
    assert not [r for r in api.requests if r.method == "POST"]
    del cluster


def test_unreadable_secret_data_is_reported_with_the_other_problems(api, cli, cluster, file):
    (file.parent / "site.key").unlink()
    checked = cli("stack", "validate", str(file))
    assert checked.status == 0, "it may be on the machine that deploys"
    assert "stack.yml:9:15: secrets.key.file: cannot read the file" in checked.err
    file.write_text(STACK.replace("image:", "imgae:"))
    stderr = _deploy(cli, file, status=8)
    assert "imgae: unknown key; did you mean image?" in stderr
    assert "secrets.key.file: cannot read the file" in stderr
    assert {request.method for request in api.requests} == {"GET"}
    del cluster


def test_no_secret_is_created_if_an_external_network_is_missing(api, cli, cluster, file):
    networks = "    networks: [theirs]\nnetworks: {theirs: {external: true}}\nsecrets:\n  key"
    file.write_text(STACK.replace("secrets:\n  key", networks))
    assert "network theirs does not exist" in _deploy(cli, file, status=3)
    assert not [r for r in api.requests if r.method == "POST"]
    del cluster


def test_secret_with_a_fixed_name_cannot_change_its_data(api, cli, cluster, file):
    file.write_text(STACK.replace("{file:", "{name: site-key, file:"))
    _deploy(cli, file)
    [secret] = cluster.files["secrets"]
    assert secret["Spec"]["Name"] == "site-key"
    api.refuse(f"POST /secrets/{secret['ID']}/update", 400, "only updates to Labels are allowed")
    stderr = _deploy(cli, file, status=8)
    assert "the secret site-key cannot be changed as the file says" in stderr
    assert "remove its name: from the file" in stderr


def test_external_secret_must_exist(api, cli, cluster, file):
    file.write_text(STACK.replace("{file: ./site.key, labels: {team: shop}}", "{external: true}"))
    assert "secret key does not exist" in _deploy(cli, file, status=3)
    assert not [r for r in api.requests if r.method == "POST"]
    when = swarm.ago(3)
    key = {"ID": "k1", "CreatedAt": when, "UpdatedAt": when, "Spec": {"Name": "key", "Labels": {}}}
    api.on("GET /secrets/key", key)
    _deploy(cli, file)
    container = cluster.services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]
    assert container["Secrets"][0]["SecretID"] == "k1"


def test_what_is_data_is_remembered_until_the_volumes_are_removed(api, cli, cluster, file):
    def deploy(*options: str, status: int = 0) -> str:
        words = ("--as-compose", "--resolve-image", "never", "-c", str(file), *options, "shop")
        result = cli("stack", "deploy", *words)
        assert result.status == status, result.err
        return result.err

    def remove(*options: str) -> None:
        api.on("GET /tasks", [])
        assert cli("stack", "rm", "--yes", *options, "shop").status == 0
        cluster.services = []

    api.on("GET /version", {"Components": []})
    api.on("GET /swarmlet/volumes", {"Volumes": []})
    api.on("DELETE /swarmlet/stacks/shop/volumes", [])
    file.write_text("services: {web: {image: nginx, volumes: [./data:/data]}}")
    deploy()
    remove()
    (file.parent / "data").mkdir()
    (file.parent / "data/rows").touch()
    assert "./data is data" in deploy()
    assert "give one of ./data" in deploy("--send", "./dat", status=2)

    # The first record comes back, and must then be the one that counts.
    for option in ("--send", "--no-send"):
        remove()
        deploy(option, "./data")
    remove()
    assert "./data is data" in deploy()

    remove("--volumes")
    assert cluster.names() == []
