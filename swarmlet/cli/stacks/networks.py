"""The networks of a stack: created before its services, removed after them."""

import copy
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from swarmlet.cli.app import App
from swarmlet.cli.network.commands import REMOVING
from swarmlet.cli.stacks import idempotent
from swarmlet.client.api import RemoteError, encode_filters, quote_segment
from swarmlet.client.objects import list_objects
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.networks import NETWORKS, ApiNetwork, CreatedNetwork
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.networks import IpamConfig

if TYPE_CHECKING:  # a removal needs no YAML
    from swarmlet.stack.resources import StackNetwork


def list_stack_networks(app: App, name: str) -> list[ApiNetwork]:
    """The networks of a stack, sorted by name."""
    query = encode_filters(label=[f"{STACK_LABEL}={name}"], scope=["swarm"])
    networks = list_objects(app.client, NETWORKS, query)
    return sorted(networks, key=lambda network: network.name)


def _find_network(app: App, stack: str, name: str) -> ApiNetwork | None:
    return next((n for n in list_stack_networks(app, stack) if n.name == name), None)


def ensure_networks(
    app: App,
    name: str,
    networks: Sequence["StackNetwork"],
    before_creating: Callable[[], None],
    *,
    dry: bool,
) -> dict[str, str]:
    """Create the missing networks of a stack, or for ``dry`` list them; return IDs by name."""
    ids: dict[str, str] = {}
    existing = {network.name: network for network in list_stack_networks(app, name)}
    for desired in networks:
        if desired.body is None:  # it is external
            continue
        actual: ApiNetwork | idempotent.Creation
        if desired.name not in existing:
            before_creating()
        if desired.name in existing:
            actual = existing[desired.name]
        elif dry:
            app.out(f"network {desired.name}  would be created")
            continue
        else:
            find = partial(_find_network, app, name, desired.name)
            actual = idempotent.create_or_get(app.client, "/networks/create", desired.body, find)
        if isinstance(actual, idempotent.Creation):
            created = decode(actual.answer, CreatedNetwork)
            if created.warning:
                app.warn(created.warning)
            app.note(f"network {desired.name}  created")
            ids[desired.name] = created.id
            continue
        if not _has_settings(actual, decode(desired.body, ApiNetwork)):
            app.warn(
                f"network {desired.name} keeps its settings, which differ from the file: networks "
                "cannot be changed; to create it again, remove the stack first"
            )
        ids[desired.name] = actual.id
    return ids


def _has_settings(actual: ApiNetwork, desired: ApiNetwork) -> bool:
    return (
        actual.internal == desired.internal
        and actual.attachable == desired.attachable
        and (actual.options or {}) == (desired.options or {})
        and _has_pool(actual, desired)
    )


def _has_pool(actual: ApiNetwork, desired: ApiNetwork) -> bool:
    """Whether the first pool of addresses has the settings that the file asks for."""
    if not desired.ipam.config:
        return True
    wanted = desired.ipam.config[0]
    pool = actual.ipam.config[0] if actual.ipam.config else IpamConfig()
    # The cluster chooses what the file leaves out of a pool, so that is no difference.
    return (
        wanted.subnet in {"", pool.subnet}
        and wanted.ip_range in {"", pool.ip_range}
        and wanted.gateway in {"", pool.gateway}
        and wanted.auxiliary_addresses in ({}, pool.auxiliary_addresses)
    )


def with_network_ids(specs: Sequence[Json], ids: Mapping[str, str]) -> list[Json]:
    """Return copies of specs that name their networks by ID, as the cluster stores them."""
    resolved = copy.deepcopy(list(specs))
    for spec in resolved:
        for attachment in spec["TaskTemplate"].get("Networks") or ():
            attachment["Target"] = ids.get(attachment["Target"], attachment["Target"])
    return resolved


def remove_networks(app: App, networks: Sequence[ApiNetwork]) -> None:
    """Try to remove each network, then raise the first error."""
    errors: list[RemoteError] = []
    for network in networks:
        client = app.client_with_timeout(timeout=REMOVING)
        try:
            if idempotent.remove_if_present(client, f"/networks/{quote_segment(network.id)}"):
                app.note(f"Removing network {network.name}")
        except RemoteError as error:
            errors.append(error)
    if errors:
        raise errors[0]
