"""What Podman says in another way than the Docker Engine is read as the same."""

from typing import Any

import pytest
from swarmlet.engine.core import dialect, networks
from swarmlet.engine.core.convert import parse_container
from swarmlet.engine.core.dialect import EngineDialect, PodmanDialect
from swarmlet.model.forwarding import NetworkRecord

NEVER = "0001-01-01T00:00:00Z"
FRONT = NetworkRecord(id="net1", name="front", subnet="10.9.1.0/24", gateway="10.9.1.1")


def ended(*, began: str, at: str, code: int = 0) -> dict[str, Any]:
    state = {"Status": "exited", "ExitCode": code, "StartedAt": began, "FinishedAt": at}
    return {"Id": "c1", "State": state}


def test_an_engine_is_known_by_its_answers():
    assert type(dialect.detect_dialect("Libpod/5.4.0 (linux)")) is PodmanDialect
    assert (
        type(dialect.detect_dialect("Docker/20.10.24 (linux)"))
        is type(dialect.detect_dialect(""))
        is EngineDialect
    )


def test_a_network_is_recognized_when_it_is_listed():
    wanted = networks.network_body(FRONT, bridge="sl-net1", mtu=1450)
    body = PodmanDialect().create_network(wanted).body
    found = PodmanDialect().normalize_network(body | {"id": "e1"})
    assert networks.network_matches(found, FRONT, "sl-net1")
    assert (found["Id"], networks.network_mtu(found)) == ("e1", "1450")
    managed = PodmanDialect().normalize_network(body | {"id": "e1", "options": {}})
    assert not networks.network_matches(managed, FRONT, "sl-net1")


@pytest.mark.parametrize("at", [NEVER, "2026-01-01T11:59:00Z"])
def test_what_went_down_with_its_host_did_not_succeed(at):
    """Podman shows no end, or that of the run before."""
    seen = parse_container(
        PodmanDialect().normalize_container(ended(began="2026-01-01T12:00:00Z", at=at))
    )
    assert (seen.exit_code, seen.finished_at) == (255, 0)


def test_a_run_may_end_before_its_start_was_noted():
    shown = ended(began="2026-01-01T12:00:00.3Z", at="2026-01-01T12:00:00.1Z", code=3)
    assert PodmanDialect().normalize_container(shown) == shown
