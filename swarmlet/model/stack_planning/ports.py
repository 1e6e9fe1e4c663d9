"""Finds the published ports that pass from one service to another."""

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final

from swarmlet.model.specs import PortConfig, ServiceSpec
from swarmlet.model.stack_planning.running import Claim, RunningStack

_ADVICE: Final = "publish another port, or remove it from the other service first"

_ProtocolPort = tuple[str, int]


def port_claims(
    running: RunningStack, wanted: Mapping[str, ServiceSpec], idle: Container[str] = ()
) -> Iterator[Claim]:
    """The ports that the ``wanted`` services need, and that others still publish.

    The ``idle`` ones are not started.
    """
    owners: dict[_ProtocolPort, list[tuple[str, str]]] = {}
    for service in running.everybody():
        for port, mode in _modes(service.ports or service.spec.ports).items():
            owners.setdefault(port, []).append((service.spec.name, mode))
    stopped = {name for name, service in running.services.items() if service.is_stopped}
    for name, spec in wanted.items():
        for port, mode in _modes(spec.ports).items():
            for owner, owner_mode in owners.get(port, ()):
                if owner == name:
                    continue
                if mode == owner_mode == "host":
                    continue  # their tasks get different nodes
                advice = _ADVICE
                if owner in running.services and "host" not in {mode, owner_mode}:
                    # Within a stack, only the service that runs needs the port.
                    gives_it_up = owner in wanted and port not in _modes(wanted[owner].ports)
                    if name in idle or (owner in stopped and not gives_it_up):
                        continue
                    advice = f"stop {owner} first, or publish another port"
                protocol, number = port
                conflict = f"port {number}/{protocol} of {name} is taken by {owner}"
                yield Claim(name, owner, conflict, advice)


def gets_new_port(spec: ServiceSpec, before: ServiceSpec | None) -> bool:
    old_modes = _modes(before.ports) if before else {}
    return not _modes(spec.ports).items() <= old_modes.items()


def _modes(ports: Iterable[PortConfig]) -> dict[_ProtocolPort, str]:
    """The publish mode of each port that has a published number."""
    return {port.key: port.publish_mode or "ingress" for port in ports if port.published_port}
