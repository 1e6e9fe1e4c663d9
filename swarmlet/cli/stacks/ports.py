"""Says which ports a stack publishes."""

from collections.abc import Iterator, Sequence

from swarmlet.cli.common import services
from swarmlet.display.ports import port_ranges
from swarmlet.model.api.docker.services import ApiService


def describe_published_ports(deployed: Sequence[ApiService]) -> Iterator[str]:
    """Yield a line with ports and addresses for each service that publishes in ingress mode."""
    for service in deployed:
        if service.stopped:
            continue  # its port leads nowhere, or to another service
        groups = services.ports_by_address(service.spec.labels, service.endpoint.ports)
        for addresses, group in groups.items():
            runs = [run for run in port_ranges(group) if run.first and not run.is_host_mode]
            if not runs:
                continue
            noun = "ports" if len(runs) > 1 or runs[0].first < runs[0].last else "port"
            ports = ", ".join(run.published + run.suffix for run in runs)
            where = " and ".join(addresses) or "every node"
            yield f"{service.spec.name} is published on {noun} {ports} of {where}"
