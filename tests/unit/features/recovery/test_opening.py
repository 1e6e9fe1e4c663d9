"""Which state a recovery takes from a place. restic is a fake."""

import json
from unittest import mock

import pytest
from swarmlet.errors import FailedPrecondition
from swarmlet.features.recovery.opening import open_backup
from swarmlet.features.volumes.node import files
from swarmlet.model.recovery import RecoveryRequest


async def test_a_recovery_refuses_to_use_an_older_state_if_the_latest_cannot_be_listed(monkeypatch):
    async def restic(_program, command, *_, **options):
        assert command == "snapshots", "no state may be read"
        options["warn"]("could not load snapshot bbbbbbbb: invalid data returned\n")
        older = {"id": "a" * 64, "time": "2026-01-01T00:00:00Z", "tags": ["cluster:c"]}
        return json.dumps([older]).encode()

    monkeypatch.setattr(files, "run", restic)
    monkeypatch.setattr(files, "require_program", mock.Mock())
    request = RecoveryRequest(source="/place", secret=b"RESTIC_PASSWORD=x")
    with pytest.raises(FailedPrecondition, match="bbbbbbbb, which may be the latest") as refusal:
        await open_backup(request, 0)
    assert refusal.value.advice.endswith("--backup aaaaaaaa")
