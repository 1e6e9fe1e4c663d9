import pytest
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.all import FEATURE_ROUTES

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import fake_engine


@pytest.fixture
async def engine(tmp_path):
    async with fake_engine(tmp_path / "engine.sock") as running:
        yield running


@pytest.fixture
def backend():
    return FakeBackend(works=True)


@pytest.fixture
def api(engine, backend):
    return Api(backend, EngineHttpClient(unix_connector(engine.path)), FEATURE_ROUTES)
