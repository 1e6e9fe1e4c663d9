"""``update --remote-access`` and ``--metrics``: opens or closes a port on all nodes."""

import ipaddress
from collections import defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.errors import CliError, UsageError
from swarmlet.client.api import TlsAddress, if_route_is_unknown
from swarmlet.client.objects import list_objects
from swarmlet.client.system import get_info, get_swarm
from swarmlet.client.typed import ask, find
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model.api import daemon_ports
from swarmlet.model.api.daemon_ports import PortLabels, PortOnNode, PortQuery, PortReport
from swarmlet.model.api.docker.nodes import NODES
from swarmlet.model.daemon_ports import (
    API,
    API_NAMES,
    METRICS,
    OFF,
    PORTS,
    WEB,
    DaemonPort,
    address_when_on,
)
from swarmlet.model.paths import name_some

_SUBJECTS: Final = {
    API.name: "Remote access is",
    METRICS.name: "Metrics are",
    WEB.name: "The web page is",
}


class PortsNotApplied(CliError):
    """The setting is stored, but some nodes have not applied it."""


def with_switches(
    app: App, labels: dict[str, str], switches: Mapping[DaemonPort, bool | None]
) -> dict[str, str]:
    """Add the labels that switches such as ``--metrics`` stand for. Raises UsageError."""
    labels = dict(labels)
    for port, enabled in switches.items():
        name = port.label.name
        if enabled is None:
            continue
        if name in labels:
            if enabled == (labels[name] in {"", OFF}):
                switch = f"--{'' if enabled else 'no-'}{port.name}"
                raise UsageError(f"{switch} contradicts {port.label.flag}", advice="give only one")
        elif enabled:
            stored = get_swarm(app.client).spec.labels
            labels[name] = address_when_on(port, stored)
        else:
            labels[name] = OFF
    return labels


def set_ports(app: App, labels: dict[str, str], show: Callable[[str], None] | None = None) -> None:
    """Store the labels, and show the state of each node (on stdout). Raises PortsNotApplied."""
    refusal = FailedPrecondition(
        "this swarmletd is an older release, which has no such setting for the cluster",
        advice="upgrade all nodes, and restart swarmletd",
    )
    with if_route_is_unknown(refusal):
        reports = ask(app.client, daemon_ports.CHANGE, PortLabels(labels=labels))
    failures = [
        failure
        for port in PORTS
        if port.label.name in labels or (port is API and API_NAMES.name in labels)
        for failure in _print_report(app, port, reports[port.name], show or app.out)
    ]
    if failures:
        raise PortsNotApplied(
            "the setting is stored, but not in effect on all nodes",
            why="; ".join(failures),
            advice="a node applies it as soon as it can; repeat this command to check again",
        )


def _print_report(
    app: App, port: DaemonPort, report: PortReport, show: Callable[[str], None]
) -> list[str]:
    """Print where a port is open and where it is closed. Returns the failures."""
    subject, is_enabled = _SUBJECTS[port.name], report.setting != OFF
    nodes = report.nodes
    listening = [node for node in nodes if node.state == "on"]
    if listening:
        places = ", ".join(f"{node.hostname} ({node.address})" for node in listening)
        show(f"{subject} on at {places}.")
    if closed := [node.hostname for node in nodes if node.state == OFF]:
        show(f"{subject} off at {', '.join(closed)}.")
    if own := [node.hostname for node in nodes if node.own_setting]:
        app.warn(f"the daemon's own setting {port.setting} decides on {name_some(own)}")
    if port is METRICS and (public := [n.hostname for n in listening if _is_public(n)]):
        app.warn(
            f"metrics have no password, and may be reachable from the internet on "
            f"{name_some(public)}: close the port in the firewall, or choose a private interface "
            f"with {port.label.flag}"
        )
    by_error: defaultdict[str, list[str]] = defaultdict(list)
    for node in nodes:
        if node.error:
            by_error[node.error].append(node.hostname)
    if is_enabled and port is API and listening and not by_error:
        app.note("Open the port in your firewall. swarmlet client create NAME admits a client.")
    return [f"{port.name} on {', '.join(names)}: {error}" for error, names in by_error.items()]


def _is_public(node: PortOnNode) -> bool:
    host = node.address.rpartition(":")[0].strip("[]")
    try:
        address = ipaddress.ip_address(host or "::")
    except ValueError:  # a daemon's own setting may name a host
        return False
    return address.is_global or address.is_unspecified


def warn_if_no_remote_access(app: App) -> None:
    """Name the command that turns on remote access, if no manager listens for clients."""
    try:
        report = ask(app.client, daemon_ports.SHOW, PortQuery(API.name))[API.name]
    except SwarmletError:  # such as an older daemon; this is only a hint
        return
    if not any(node.state == "on" for node in report.nodes):
        app.warn("remote access is off; turn it on with: swarmlet update --remote-access")


def remote_access_urls(app: App) -> list[str]:
    """The URLs of the managers that listen for clients; those with the cluster's names first."""
    report = (find(app.client, daemon_ports.SHOW, PortQuery(API.name)) or {}).get(API.name)
    managers = report.nodes if report else ()
    advertised = {
        listed.description.hostname: listed.status.addr
        for listed in list_objects(app.client, NODES)
    }
    names = API_NAMES.get(get_info(app.client).swarm.cluster_labels, ())
    named, urls = [], []
    for node in (node for node in managers if node.state == "on"):
        host, _, port = node.address.rpartition(":")
        host = host.strip("[]")
        if host in {"", "0.0.0.0", "::"}:  # noqa: S104 - compared, not bound
            host = advertised.get(node.hostname, "")
        named += [str(TlsAddress(name, int(port), Path())) for name in names if "*" not in name]
        urls.append(str(TlsAddress(host, int(port), Path())))
    return list(dict.fromkeys((*named, *urls)))
