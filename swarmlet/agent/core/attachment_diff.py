"""Compares the managers' records of plain containers in overlays with the engine's list. Pure.

The engine decides which containers exist, and the managers decide each container's address.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from swarmlet.engine.core.attachments import PlainContainer
from swarmlet.model.forwarding import TaskRecord
from swarmlet.model.objects import ContainerReport

#: The length of an ID in the cluster. A prefix of the engine's longer ID is just as random.
_IDENT: Final = 25


class UnknownAttachment(msgspec.Struct, frozen=True):
    """A container that is in a cluster network with an address that was not allocated to it."""

    container_id: str
    name: str
    network: str
    address: str


class AttachmentDiff(msgspec.Struct, frozen=True, kw_only=True):
    """The differences between the cluster's attached containers and the engine's.

    ``gone``: IDs of removed containers. ``left``: container and network IDs of disconnections.
    ``news``: reports of changed containers. ``intruders``: attachments to disconnect.
    """

    gone: tuple[str, ...] = ()
    left: tuple[tuple[str, str], ...] = ()
    news: tuple[ContainerReport, ...] = ()
    intruders: tuple[UnknownAttachment, ...] = ()


def diff_attachments(
    attached: Mapping[str, TaskRecord],
    containers: Iterable[PlainContainer],
    networks: Mapping[str, str],
    *,
    busy: Container[str],
    lists_idle_addresses: bool = True,
) -> AttachmentDiff:
    """Compare the managers' records (``attached``) with this node's actual ``containers``.

    ``networks`` maps the names of local networks to their IDs in the cluster. Containers in
    ``busy`` are being attached. Without ``lists_idle_addresses`` the engine shows no address for a
    stopped container.
    """
    # A container that is being attached has its record before the engine has it. It would count as
    # removed or disconnected, and lose the address that it is about to use.
    removed = {ident for ident in attached if ident not in busy}
    detached: list[tuple[str, str]] = []
    reports: list[ContainerReport] = []
    unauthorized: list[UnknownAttachment] = []
    for container in containers:
        ident = resolve_container_id(attached, container.label, container.container_id)
        removed.discard(ident)
        if ident in busy:
            continue
        record = attached.get(ident)
        assigned = {a.network_id: a.address for a in record.attachments} if record else {}
        unauthorized += _unknown_attachments(
            container, assigned, networks, lists_idle_addresses=lists_idle_addresses
        )
        if record is None:
            continue
        actual = {networks[name] for name in container.places if name in networks}
        detached += [(ident, network_id) for network_id in assigned if network_id not in actual]
        report = ContainerReport(ident, container.container_id, container.name, container.running)
        if report != _report_from_record(record):
            reports.append(report)
    return AttachmentDiff(
        gone=tuple(sorted(removed)),
        left=tuple(detached),
        news=tuple(reports),
        intruders=tuple(unauthorized),
    )


def _unknown_attachments(
    container: PlainContainer,
    assigned: Mapping[str, str],
    networks: Mapping[str, str],
    *,
    lists_idle_addresses: bool,
) -> Iterator[UnknownAttachment]:
    """A container's addresses that the managers did not assign, and may give to a task as well."""
    for name, address in container.places.items():
        if name not in networks:
            continue  # a network of the engine alone
        assigned_address = assigned.get(networks[name])
        if address:
            is_right = address == assigned_address
        elif lists_idle_addresses:
            is_right = False  # it asks for no address, so the engine would choose one at its start
        else:
            is_right = bool(assigned_address)  # the address is checked once the container runs
        if not is_right:
            yield UnknownAttachment(container.container_id, container.name, name, address)


def resolve_container_id(attached: Mapping[str, TaskRecord], label: str, container_id: str) -> str:
    """The ID that the cluster uses for an engine's container: its label or its shortened ID.

    The label alone is no proof: an image that is committed from a container inherits its labels.
    """
    short_id = container_id[:_IDENT]
    record = attached.get(label)
    if not label or short_id in attached:
        return short_id
    return label if record is None or record.container_id in {"", container_id} else short_id


def _report_from_record(record: TaskRecord) -> ContainerReport:
    return ContainerReport(record.id, record.container_id, record.name, record.serving)
