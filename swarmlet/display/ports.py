"""Groups published ports into ranges, and formats them. Pure."""

from collections.abc import Iterable
from typing import NamedTuple

from swarmlet.model.specs import PortConfig


class PublishedRange(NamedTuple):
    """Consecutive published ports. ``first`` is 0 for a port that has no number yet."""

    is_host_mode: bool
    protocol: str
    first: int
    last: int
    first_target: int
    last_target: int

    @property
    def published(self) -> str:
        return _format_range(self.first, self.last) if self.first else ""

    @property
    def suffix(self) -> str:
        """The protocol as in ``53/udp``; "" for TCP."""
        return "" if self.protocol == "tcp" else f"/{self.protocol}"

    def mapping(self, address: str = "*") -> str:
        """Docker's form: ``*:8000-8001->80/tcp``. In host mode, the engine binds all addresses."""
        targets = _format_range(self.first_target, self.last_target)
        return (
            f"{'*' if self.is_host_mode else address}:{self.published}->{targets}/{self.protocol}"
        )


def _format_range(first: int, last: int) -> str:
    return str(first) if first == last else f"{first}-{last}"


def single_port(port: PortConfig) -> PublishedRange:
    number = port.published_port
    target = port.target_port
    is_host_mode = port.publish_mode == "host"
    return PublishedRange(is_host_mode, port.protocol or "tcp", number, number, target, target)


def port_ranges(ports: Iterable[PortConfig]) -> list[PublishedRange]:
    """Group consecutive published ports whose targets are consecutive too, or all equal."""
    ranges: list[PublishedRange] = []
    for port in sorted(map(single_port, ports)):
        if ranges and _continues_run(ranges[-1], port):
            ranges[-1] = ranges[-1]._replace(last=port.last, last_target=port.last_target)
        else:
            ranges.append(port)
    return ranges


def _continues_run(run: PublishedRange, port: PublishedRange) -> bool:
    steps = {0, 1} if run.first == run.last else {int(run.first_target != run.last_target)}
    return (
        (run.is_host_mode, run.protocol) == (port.is_host_mode, port.protocol)
        and 0 < run.last == port.first - 1
        and port.first_target - run.last_target in steps
    )


def format_ports(ports: Iterable[PortConfig], address: str = "*") -> str:
    """Format ports as ``*:8080->80/tcp, *:53->53/udp host``."""
    return ", ".join(run.mapping(address) + _mode_suffix(run) for run in port_ranges(ports))


def short_ports(ports: Iterable[PortConfig]) -> str:
    """Format ports for a narrow cell: ``80 8443→443 53/udp``."""
    return " ".join(
        run.published + _other_targets(run) + run.suffix + _mode_suffix(run)
        for run in port_ranges(ports)
    )


def _other_targets(run: PublishedRange) -> str:
    targets = _format_range(run.first_target, run.last_target)
    return "" if targets == run.published else f"→{targets}"


def _mode_suffix(run: PublishedRange) -> str:
    return " host" if run.is_host_mode else ""
