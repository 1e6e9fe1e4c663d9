"""Fixtures that let commands poll less often, since five polls a second cost processor time."""

import pytest


@pytest.fixture(autouse=True)
def polls_each_second(monkeypatch):
    """Applies to each test of a module or folder that imports it."""
    monkeypatch.setattr("swarmlet.cli.service.wait.POLL", 1)
    monkeypatch.setattr("swarmlet.cli.common.polling.POLL", 1)


@pytest.fixture
def rare_polls(monkeypatch):
    """For waits of minutes, in which thousands of requests would get the same answer."""
    monkeypatch.setattr("swarmlet.cli.service.wait.POLL", 10)
    monkeypatch.setattr("swarmlet.cli.common.polling.POLL", 10)
