"""Fixtures for the agent's tests: a fake engine that can inject faults."""

import tempfile
from pathlib import Path

import pytest

from tests.fakes.fake_engine import FakeEngine


@pytest.fixture
def directory():
    """A temporary directory with a short path, since a socket's path has at most 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="swlt-") as path:
        yield Path(path)


@pytest.fixture
async def fake(directory):
    async with FakeEngine(directory / "docker.sock").serve() as fake:
        yield fake
