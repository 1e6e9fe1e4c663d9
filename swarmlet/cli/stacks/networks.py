"""The networks of a stack: created before its services, removed after them."""

import copy
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.network.commands import REMOVING
from swarmlet.cli.stacks import idempotent
from swarmlet.client.api import RemoteError, encode_filters, quote_segment
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.stack.resources import StackNetwork

#: The immutable settings of a network, with their defaults.
_FIXED: Final[tuple[tuple[str, Json], ...]] = (
    ("Internal", False),
    ("Attachable", False),
    ("Options", {}),
)


def list_stack_networks(app: App, name: str) -> list[Json]:
    """The networks of a stack, sorted by name."""
    networks = app.client.get(
        "/networks", encode_filters(label=[f"{STACK_LABEL}={name}"], scope=["swarm"])
    )
    return sorted(networks or (), key=lambda n: str(n["Name"]))


def ensure_networks(
    app: App, name: str, networks: Sequence[StackNetwork], *, dry: bool = False
) -> dict[str, str]:
    """Create the missing networks of a stack, or for ``dry`` list them; return IDs by name."""
    ids: dict[str, str] = {}
    existing = {n["Name"]: n for n in list_stack_networks(app, name)}
    for desired in networks:
        if desired.body is None:
            continue
        actual = existing.get(desired.name)
        if actual is None and dry:
            app.out(f"network {desired.name}  would be created")
            continue
        if actual is None:
            lookup = partial(list_stack_networks, app, name)
            created, actual = idempotent.create_or_get(
                app.client, "/networks/create", desired.body, lookup
            )
            if created is not None:
                if created.get("Warning"):
                    app.warn(str(created["Warning"]))
                app.note(f"network {desired.name}  created")
                ids[desired.name] = str(created["Id"])
                continue
        if _network_differs(desired.body, actual):
            app.warn(
                f"network {desired.name} keeps its settings, which differ from the file: networks "
                "cannot be changed; to create it again, remove the stack first"
            )
        ids[desired.name] = str(actual["Id"])
    return ids


def _network_differs(body: Json, actual: Json) -> bool:
    if any(body.get(key, empty) != (actual.get(key) or empty) for key, empty in _FIXED):
        return True
    desired_ipam = ((body.get("IPAM") or {}).get("Config") or [{}])[0]
    actual_ipam = ((actual.get("IPAM") or {}).get("Config") or [{}])[0]
    return any(actual_ipam.get(key) != value for key, value in desired_ipam.items())


def with_network_ids(specs: Sequence[Json], ids: Mapping[str, str]) -> list[Json]:
    """Return copies of specs that name their networks by ID, as the cluster stores them."""
    resolved = copy.deepcopy(list(specs))
    for spec in resolved:
        for attachment in spec["TaskTemplate"].get("Networks") or ():
            attachment["Target"] = ids.get(attachment["Target"], attachment["Target"])
    return resolved


def remove_networks(app: App, networks: Sequence[Json]) -> None:
    """Try to remove each network, then raise the first error."""
    errors: list[RemoteError] = []
    for network in networks:
        client = app.client_with_timeout(timeout=REMOVING)
        try:
            if idempotent.remove_if_present(client, f"/networks/{quote_segment(network['Id'])}"):
                app.note(f"Removing network {network['Name']}")
        except RemoteError as error:
            errors.append(error)
    if errors:
        raise errors[0]
