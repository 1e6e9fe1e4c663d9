"""The folder of the project ``shop``, and a registry with its images."""

from unittest import mock

import pytest
from swarmlet.cli.task import one_off

from tests.commands.polls import polls_each_second  # noqa: F401 - a fixture
from tests.commands.stacks.builder import Builder
from tests.commands.stacks.shop import Shop

COMPOSE = """
services:
  web:
    image: app:latest
    restart: always
    depends_on: {db: {condition: service_started, restart: true}}
    environment: {COLOUR: "${COLOUR:-red}"}
    configs: [site]
  db:
    image: db:17
    restart: always
  tools: {image: "app:latest", restart: always, profiles: [tools], depends_on: [db]}
configs: {site: {content: "${SITE:-first}"}}
"""
DATA = """
services:
  db:
    volumes: ["data:/data", "./library:/library", "shared:/shared", /anonymous]
volumes: {data: {}, shared: {external: true}}
"""


class Project(Shop):
    def __init__(self, cluster) -> None:
        super().__init__(cluster)
        self._versions: dict[str, str] = {}
        self.write(COMPOSE)
        for tag in ("app:latest", "db:17"):
            self.move_tag(tag, "1")

    def move_tag(self, tag: str, version: str, **options) -> str:
        """Push a release to the registry, and return its name with its digest."""
        image = self.cluster.world.registry.push(tag, **options)
        self._versions[image.partition("@")[2]] = version
        return image

    def version(self, name: str) -> str:
        """The version that a service's container runs."""
        [image] = self.running_images(name)
        return self._versions[image.partition("@")[2]]


@pytest.fixture
def shop(cluster, tmp_path, monkeypatch):
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")
    return Project(cluster)


@pytest.fixture
def compose(shop):
    """Runs a line of ``swarmlet compose``, which must end with ``status``."""
    return lambda line, status=0, **options: shop.run(f"compose {line}", status, **options)


@pytest.fixture
def with_data(shop):
    """Gives the database one mount of each kind."""
    shop.engine.create_volume("shared", {})
    (shop.folder / "compose.override.yml").write_text(DATA)


@pytest.fixture
def running(compose, shop):
    compose("up -d")
    shop.take_events()


@pytest.fixture
def builder(cluster, monkeypatch):
    return Builder(cluster, monkeypatch)


@pytest.fixture
def one_offs(monkeypatch):
    """The requests for one-offs, each of which ends with the status 7.

    A real one needs sockets and an event loop of its own.
    """
    attend = mock.Mock(return_value=7)
    monkeypatch.setattr(one_off, "attend", attend)
    return lambda: [call.args[2] for call in attend.call_args_list]
