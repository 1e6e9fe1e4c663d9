"""A cluster on which the stack ``shop`` is not deployed yet."""

import pytest

from tests.commands.stacks.shop import Shop


@pytest.fixture
def shop(cluster):
    return Shop(cluster)


@pytest.fixture
def slow_polls(monkeypatch):
    """For waits of minutes, in which thousands of requests would get the same answer."""
    monkeypatch.setattr("swarmlet.cli.service.wait.POLL", 5)


@pytest.fixture(autouse=True)
def _polls_each_second(monkeypatch):
    """Most of a test's processor time would go into five requests a second."""
    monkeypatch.setattr("swarmlet.cli.service.wait.POLL", 1)
