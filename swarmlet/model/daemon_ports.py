"""The cluster's settings for the daemons' optional ports: remote access, metrics and web page."""

import re
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple

from swarmlet.model.labels import Label, LabelGroup, Place
from swarmlet.model.networks import is_ip_address
from swarmlet.model.quantities import quote_input

#: Docker's default port for an API with TLS.
API_PORT: Final = 2376

#: The default port for metrics.
METRICS_PORT: Final = 9377

#: The default port for the web page.
WEB_PORT: Final = 9378

#: The value that closes a port, in a label of the cluster or in a setting of one daemon.
OFF: Final = "off"

#: The host that stands for each node's advertised address.
ADVERTISED: Final = "advertised"

#: The most names in ``swarmlet.api-names``. Each TLS handshake carries all of them.
MAX_NAMES: Final = 100

_ADDRESS: Final = re.compile(
    r"(?:\[(?P<ipv6>[^\]]{2,45})\]|(?P<ipv4>[0-9.]{7,15})|(?P<name>[A-Za-z][A-Za-z0-9_.-]{0,14}))?"
    r"(?::(?P<port>[0-9]{1,5}))?"
)

#: A name that a certificate can carry.
_HOST: Final = re.compile(r"[A-Za-z0-9_*]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9_])?")


class BindAddress(NamedTuple):
    """A host and a port. The host is an IP address, an interface, ``advertised``, or "" for all."""

    host: str
    port: int


def is_host(text: str) -> bool:
    """Whether a certificate can name this host."""
    return is_ip_address(text) or _HOST.fullmatch(text) is not None


def _parse_address(default_port: int, text: str) -> BindAddress | None:
    if text == OFF:
        return None
    if text and (match := _ADDRESS.fullmatch(text)):
        address, port = match["ipv6"] or match["ipv4"], int(match["port"] or default_port)
        if 0 < port < 65_536 and (not address or is_ip_address(address)):
            return BindAddress(address or match["name"] or "", port)
    raise ValueError(
        f"expected :{default_port}, an IP address, an interface or {ADVERTISED} with an optional "
        f"port, or {OFF}, not {quote_input(text)}"
    )


def _parse_names(text: str) -> tuple[str, ...]:
    names = tuple(filter(None, map(str.strip, text.split(","))))
    if len(names) > MAX_NAMES:
        raise ValueError(f"at most {MAX_NAMES} names are allowed")
    for name in names:
        if not is_host(name):
            raise ValueError(f"{quote_input(name)} is neither a name nor an address")
    return names


API_ADDR: Final = Label(
    "swarmlet.api-addr", partial(_parse_address, API_PORT), "--api-addr", "ADDR:PORT",
    "Turn on remote access at this interface or port.", (Place.CLUSTER,), since="0.3",
)  # fmt: skip
API_NAMES: Final = Label(
    "swarmlet.api-names", _parse_names, "--api-names", "NAME,…",
    "Further names and addresses by which clients reach managers.", (Place.CLUSTER,), since="0.3",
)  # fmt: skip
METRICS_ADDR: Final = Label(
    "swarmlet.metrics-addr", partial(_parse_address, METRICS_PORT), "--metrics-addr", "ADDR:PORT",
    "Turn on metrics at this interface or port.", (Place.CLUSTER,), since="0.3",
)  # fmt: skip
WEB_ADDR: Final = Label(
    "swarmlet.web-addr", partial(_parse_address, WEB_PORT), "--web-addr", "ADDR:PORT",
    "Turn on the web page at this interface or port.", (Place.CLUSTER,), since="0.3",
)  # fmt: skip
WEB_LAST_ADDR: Final = Label(
    "swarmlet.web-last-addr", partial(_parse_address, WEB_PORT),
    help="Set by the cluster while the web page is off: the address at which it returns.",
    places=(Place.CLUSTER,), since="0.3",
)  # fmt: skip

GROUP: Final = LabelGroup((API_ADDR, API_NAMES, METRICS_ADDR, WEB_ADDR, WEB_LAST_ADDR))


class DaemonPort(NamedTuple):
    """An optional port. ``setting`` is the daemon's own setting, which wins over the label."""

    name: str
    label: Label[BindAddress | None]
    setting: str
    default_addr: str
    default_port: int
    managers_only: bool


API: Final = DaemonPort(
    "remote-access", API_ADDR, "api_addr", f":{API_PORT}", API_PORT, managers_only=True
)
#: Metrics have no password, so by default they are served only where the nodes reach each other.
METRICS: Final = DaemonPort(
    "metrics",
    METRICS_ADDR,
    "metrics_addr",
    f"{ADVERTISED}:{METRICS_PORT}",
    METRICS_PORT,
    managers_only=False,
)
WEB: Final = DaemonPort("web", WEB_ADDR, "web_addr", f":{WEB_PORT}", WEB_PORT, managers_only=True)
PORTS: Final = (API, METRICS, WEB)


def address_when_on(port: DaemonPort, labels: Mapping[str, str]) -> str:
    """The address at which a port is turned on: one that was chosen earlier, or the default."""
    last = labels.get(WEB_LAST_ADDR.name, OFF) if port is WEB else OFF
    chosen = (labels.get(port.label.name, OFF), last)
    return next((address for address in chosen if address != OFF), port.default_addr)


def select_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {label.name: labels[label.name] for label in GROUP.labels if label.name in labels}
