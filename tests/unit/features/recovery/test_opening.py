"""Which state a recovery takes from a place. restic is a fake."""

import json
from unittest import mock

import pytest
from swarmlet.errors import FailedPrecondition, NotFound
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


def with_states(monkeypatch, **errors):
    """Let a place have a state for each letter, the latest last, whose reading fails like this."""

    async def restic(_program, command, *arguments, **_):
        if command == "dump":
            raise files.ProgramFailed("restic has failed", 1, errors[arguments[-2][0]])
        states = [
            {"id": letter * 64, "time": f"2026-01-0{day}T00:00:00Z", "tags": ["cluster:c"]}
            for day, letter in enumerate(errors, 1)
        ]
        return json.dumps(states).encode()

    monkeypatch.setattr(files, "run", restic)
    monkeypatch.setattr(files, "require_program", mock.Mock())
    return RecoveryRequest(source="/place", secret=b"RESTIC_PASSWORD=x")


async def test_a_place_without_any_state_is_reported_as_such(monkeypatch):
    with pytest.raises(NotFound, match="has no backup of a cluster's state"):
        await open_backup(with_states(monkeypatch), 0)


@pytest.mark.parametrize(
    "errors",
    [{"a": "connection refused"}, {"a": "connection refused", "b": "invalid data returned"}],
    ids=["the latest", "the one before a damaged one"],
)
async def test_a_state_is_not_given_up_as_damaged_because_its_store_is_away(monkeypatch, errors):
    with pytest.raises(files.ProgramFailed) as failure:
        await open_backup(with_states(monkeypatch, **errors), 0)
    assert failure.value.stderr == "connection refused"
