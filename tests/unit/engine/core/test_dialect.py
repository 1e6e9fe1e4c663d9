"""Podman's responses are normalised to those of the Docker Engine."""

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


def test_the_dialect_is_detected_from_the_server_header():
    assert type(dialect.detect_dialect("Libpod/5.4.0 (linux)")) is PodmanDialect
    assert (
        type(dialect.detect_dialect("Docker/20.10.24 (linux)"))
        is type(dialect.detect_dialect(""))
        is EngineDialect
    )


def test_an_unmanaged_podman_network_is_recognized_when_it_is_listed():
    docker_body = networks.network_body(FRONT, bridge="sl-net1", mtu=1450)
    body = PodmanDialect().create_network(docker_body).body
    network = PodmanDialect().normalize_network(body | {"id": "e1"})
    assert networks.network_matches(network, FRONT, "sl-net1")
    assert (network["Id"], networks.network_mtu(network)) == ("e1", "1450")
    managed = PodmanDialect().normalize_network(body | {"id": "e1", "options": {}})
    assert not networks.network_matches(managed, FRONT, "sl-net1")


@pytest.mark.parametrize("at", [NEVER, "2026-01-01T11:59:00Z"])
def test_a_podman_container_that_went_down_with_its_host_gets_exit_code_255(at):
    """Podman reports no finish time, or that of the previous run."""
    container = parse_container(
        PodmanDialect().normalize_container(ended(began="2026-01-01T12:00:00Z", at=at))
    )
    assert (container.exit_code, container.finished_at) == (255, 0)


def test_a_short_podman_run_keeps_its_exit_code_if_it_ends_before_its_start_time():
    details = ended(began="2026-01-01T12:00:00.3Z", at="2026-01-01T12:00:00.1Z", code=3)
    assert PodmanDialect().normalize_container(details) == details
