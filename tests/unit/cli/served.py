"""The real API and leader behind a real socket, over a store that a test may write directly."""

import json
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace
from swarmlet.api.http.transports import listening
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.objects import ARCHIVE_PLUGIN
from swarmlet.runtime.clock import Instant

from tests.fakes.backend import FakeBackend
from tests.fakes.stacks import StackWorld
from tests.unit.cli.conftest import Cli

DEPLOY = "stack deploy --resolve-image=never -c compose.yml"


class Cluster(FakeBackend):
    """A manager whose leader and agents take a step whenever the command line sleeps."""

    def __init__(self, folder: Path) -> None:
        self.world = StackWorld()
        super().__init__()
        self.store.format = self.world.store.format
        self.world.store = self.store
        for node in list(self.store.nodes()):  # they run this release
            description = replace(node.description, plugins=(ARCHIVE_PLUGIN,))
            self.world.nodes(replace(node, description=description))
        self.folder = folder
        self.cli = Cli(folder / "api.sock")
        self.cli._sleep = self._sleep

    def now(self) -> Instant:
        return self.world.now

    def _sleep(self, _seconds: float) -> None:
        self.cli.now += 1
        assert self.cli.now < 3000
        trio.from_thread.run_sync(self.world.tick)


@contextmanager
def served_cluster(tmp_path, nursery):
    cluster = Cluster(tmp_path)
    api = Api(
        cluster, EngineHttpClient(unix_connector(tmp_path / "no-engine.sock")), FEATURE_ROUTES
    )
    with listening(tmp_path / "api.sock") as listener:
        nursery.start_soon(api.http.serve, listener)
        yield cluster
        nursery.cancel_scope.cancel()


def write_file(cluster, **settings):
    services = {
        name: {"image": own.pop("image", "app:1"), "deploy": {"x-swarmlet": own}}
        for name, own in settings.items()
    }
    (cluster.folder / "compose.yml").write_text(json.dumps({"services": services}))


async def run(cluster, line, *, fails=False):
    result = await trio.to_thread.run_sync(partial(cluster.cli, *line.split()))
    assert bool(result.status) == fails, result.err
    return result.out + result.err
