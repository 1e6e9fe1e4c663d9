"""Secrets and configs of stacks: a version a content, made first, removed when nothing has them."""

import base64
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi, Request
from tests.unit.cli.conftest import Cli

Json = Any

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
    """Keeps secrets, configs and services as the API does."""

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
            one
            for one in self.files[kind]
            if set(labels) <= {f"{k}={v}" for k, v in one["Spec"]["Labels"].items()}
        ]

    def create(self, kind: str, request: Request) -> Json:
        ident = f"{kind}{len(self.api.requests)}"
        spec = {key: value for key, value in request.body.items() if key != "Data"}
        self.files[kind].append({"ID": ident, "Version": {"Index": 5}, "Spec": spec})
        self.api.on(f"DELETE /{kind}/{ident}", lambda _: self._remove(kind, ident))
        return 201, {"ID": ident}

    def _remove(self, kind: str, ident: str) -> Json:
        self.files[kind] = [one for one in self.files[kind] if one["ID"] != ident]
        return 204, None

    def run(self, request: Request) -> Json:
        found = swarm.service(request.body["Name"])
        found["Spec"] = request.body
        self.services = [found]
        self.api.on(f"GET /services/{found['ID']}", found)
        self.api.on(f"POST /services/{found['ID']}/update", self._update)
        self.api.on(f"DELETE /services/{found['ID']}", None)
        self.api.on("GET /tasks", [swarm.task(found, 1)])
        return 201, {"ID": found["ID"]}

    def _update(self, request: Request) -> Json:
        found = self.services[0]
        found |= {"PreviousSpec": found["Spec"], "Spec": request.body}
        return {"Warnings": None}

    def names(self) -> list[str]:
        return [one["Spec"]["Name"] for kind in self.files.values() for one in kind]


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


def test_services_get_versions_under_the_names_of_the_file(api, cli, cluster, file):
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


def test_the_same_again_changes_nothing(api, cli, cluster, file):
    _deploy(cli, file)
    before = cluster.names()
    assert "service shop_web  unchanged" in _deploy(cli, file)
    assert cluster.names() == before
    assert len(api.sent("POST /secrets/create")) == 1


def test_a_changed_file_is_rolled_out_and_old_ones_go(cli, cluster, file):
    """But not the one before: a rollback needs it."""
    keys = []
    for content in (b"one", b"two", b"three"):
        (file.parent / "site.key").write_bytes(content)
        _deploy(cli, file)
        keys.append(cluster.services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0])
    assert len({key["SecretID"] for key in keys}) == 3
    assert cluster.names()[:-1] == [key["SecretName"] for key in keys[1:]]


def test_rm_removes_them_after_the_services(api, cli, cluster, file):
    _deploy(cli, file)
    network = swarm.network("shop_default")
    api.on(f"DELETE /networks/{network['Id']}", (204, None))
    api.on("GET /tasks", [])
    assert cli("stack", "rm", "--yes", "shop").status == 0
    assert cluster.names() == []
    removed = [r.path.split("/")[1] for r in api.requests if r.method == "DELETE"]
    assert removed == ["services", "swarmlet", "secrets", "configs", "networks"]


def test_rm_goes_on_where_somebody_else_removes_the_same_stack(api, cli, cluster, file):
    _deploy(cli, file)
    secret, service = cluster.files["secrets"][0]["ID"], cluster.services[0]["ID"]
    api.on("GET /tasks", [])
    api.on(f"DELETE /secrets/{secret}", (404, {"message": f"secret {secret} not found"}))
    api.on(f"DELETE /services/{service}", (404, {"message": f"service {service} not found"}))
    result = cli("stack", "rm", "--yes", "shop")
    assert (result.status, result.out) == (0, "shop\n")
    assert [one.split()[1] for one in result.err.splitlines()] == ["config"]


def test_what_somebody_else_makes_at_the_same_time_is_taken_over(api, cli, cluster, file):
    """Two deploy the same stack: whoever comes second to a name goes on from what is there."""
    network = swarm.network("shop_default")
    taken = (409, {"message": "it already exists", "code": "exists"})

    def second(act: Callable[[Request], Json]) -> Callable[[Request], Json]:
        return lambda request: (act(request), taken)[1]

    api.on("GET /networks", [])
    api.on("POST /networks/create", second(lambda _: api.on("GET /networks", [network])))
    for kind in cluster.files:
        api.on(f"POST /{kind}/create", second(partial(cluster.create, kind)))
    api.on("POST /services/create", second(cluster.run))
    said = _deploy(cli, file)
    assert "created" not in said
    assert "service shop_web  unchanged" in said


def test_data_that_cannot_be_had_is_named_before_anything_is_made(api, cli, cluster, file):
    (file.parent / "site.key").unlink()
    text = STACK.replace('content: "hello $$you"', "environment: NO_SUCH_VARIABLE")
    file.write_text(text)
    said = _deploy(cli, file, status=8)
    assert f"cannot read the file {file.parent}/site.key: No such file or directory" in said
    assert "configs.page.environment: the variable NO_SUCH_VARIABLE is not set" in said
    assert "2 problems, nothing was deployed" in said
    file.write_text(STACK.replace("hello $$you", ""))
    (file.parent / "site.key").write_bytes(b"x" * 600_000)
    said = _deploy(cli, file, status=8)
    assert "secret data must be larger than 0 and less than" in said
    assert "config data must be larger than 0 and less than" in said
    assert not [r for r in api.requests if r.method == "POST"]
    del cluster


def test_data_that_cannot_be_had_is_told_with_all_else(api, cli, cluster, file):
    (file.parent / "site.key").unlink()
    checked = cli("stack", "validate", str(file))
    assert checked.status == 0, "it may be on the machine that deploys"
    assert "stack.yml:9:15: secrets.key.file: cannot read the file" in checked.err
    file.write_text(STACK.replace("image:", "imgae:"))
    said = _deploy(cli, file, status=8)
    assert "imgae: unknown key; did you mean image?" in said
    assert "secrets.key.file: cannot read the file" in said
    assert not api.requests
    del cluster


def test_nothing_is_made_when_a_network_of_others_is_missing(api, cli, cluster, file):
    networks = "    networks: [theirs]\nnetworks: {theirs: {external: true}}\nsecrets:\n  key"
    file.write_text(STACK.replace("secrets:\n  key", networks))
    assert "network theirs does not exist" in _deploy(cli, file, status=3)
    assert not [r for r in api.requests if r.method == "POST"]
    del cluster


def test_names_of_the_users_choice_stay_and_so_must_the_data(api, cli, cluster, file):
    file.write_text(STACK.replace("{file:", "{name: site-key, file:"))
    _deploy(cli, file)
    [secret] = cluster.files["secrets"]
    assert secret["Spec"]["Name"] == "site-key"
    api.refuse(f"POST /secrets/{secret['ID']}/update", 400, "only updates to Labels are allowed")
    said = _deploy(cli, file, status=8)
    assert "the secret site-key cannot be changed as the file says" in said
    assert "remove its name: from the file" in said


def test_those_of_others_must_exist(api, cli, cluster, file):
    file.write_text(STACK.replace("{file: ./site.key, labels: {team: shop}}", "{external: true}"))
    assert "secret key does not exist" in _deploy(cli, file, status=3)
    assert not [r for r in api.requests if r.method == "POST"]
    when = swarm.ago(3)
    key = {"ID": "k1", "CreatedAt": when, "UpdatedAt": when, "Spec": {"Name": "key", "Labels": {}}}
    api.on("GET /secrets/key", key)
    _deploy(cli, file)
    container = cluster.services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]
    assert container["Secrets"][0]["SecretID"] == "k1"
