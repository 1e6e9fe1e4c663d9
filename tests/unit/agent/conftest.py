"""An engine that fails on request, for the agent's tests."""

import tempfile
from pathlib import Path

import pytest

from tests.fakes.fake_engine import FakeEngine


@pytest.fixture
def directory():
    """A short path: unix sockets have 107 characters."""
    with tempfile.TemporaryDirectory(prefix="swlt-") as path:
        yield Path(path)


@pytest.fixture
async def fake(directory):
    async with FakeEngine(directory / "docker.sock").serve() as fake:
        yield fake
