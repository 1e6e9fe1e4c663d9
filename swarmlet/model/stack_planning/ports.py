"""Finds the published ports that pass from one service to another."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from swarmlet.model.specs import PortConfig, ServiceSpec
from swarmlet.model.stack_planning.running import Claim, RunningStack

_ADVICE: Final = "publish another port, or remove it from the other service first"

_ProtocolPort = tuple[str, int]


def port_claims(running: RunningStack, wanted: Mapping[str, ServiceSpec]) -> Iterator[Claim]:
    """The ports that the ``wanted`` services need, and that others still publish."""
    owners: dict[_ProtocolPort, list[tuple[str, str]]] = {}
    for service in running.everybody():
        for port, mode in _modes(service.ports or service.spec.ports).items():
            owners.setdefault(port, []).append((service.spec.name, mode))
    for name, spec in wanted.items():
        for (protocol, number), mode in _modes(spec.ports).items():
            for owner, owner_mode in owners.get((protocol, number), ()):
                # Two services can have the same host port: their tasks get different nodes.
                can_share = mode == owner_mode == "host"
                if owner != name and not can_share:
                    conflict = f"port {number}/{protocol} of {name} is taken by {owner}"
                    yield Claim(name, owner, conflict, _ADVICE)


def gets_new_port(spec: ServiceSpec, before: ServiceSpec | None) -> bool:
    old_modes = _modes(before.ports) if before else {}
    return not _modes(spec.ports).items() <= old_modes.items()


def _modes(ports: Iterable[PortConfig]) -> dict[_ProtocolPort, str]:
    """The publish mode of each port that has a published number."""
    return {port.key: port.publish_mode or "ingress" for port in ports if port.published_port}
