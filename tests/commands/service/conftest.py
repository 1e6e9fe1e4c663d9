import pytest


@pytest.fixture
def rare_polls(monkeypatch):
    """Let a wait poll every 10 s, since five polls a second make minutes expensive."""
    monkeypatch.setattr("swarmlet.cli.service.wait.POLL", 10.0)
