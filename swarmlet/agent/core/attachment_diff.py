"""Compares the cluster's attached containers with those of the engine. Pure.

The engine is right about what there is, the cluster about who has which address.
"""

from collections.abc import Container, Iterable, Mapping
from typing import Final

import msgspec

from swarmlet.engine.core.attachments import PlainContainer
from swarmlet.model.forwarding import TaskRecord
from swarmlet.state.commands import ContainerReport

#: Characters of an identifier in the cluster. Those of an engine's longer one are as random.
_IDENT: Final = 25


class UnknownAttachment(msgspec.Struct, frozen=True):
    """A container in a network where the cluster does not know it, or not at this address."""

    container_id: str
    name: str
    network: str
    address: str


class AttachmentDiff(msgspec.Struct, frozen=True, kw_only=True):
    """What is to be done so that both know the same.

    ``gone`` are attached and not there any more; ``left`` have left a network (both by identifier);
    ``news`` are there and have changed; ``intruders`` must leave.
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
    """Compare this node's ``attached`` containers with the ``containers`` on its engine.

    ``networks`` are the engine's copies: the cluster's identifier by name. Whoever is ``busy`` is
    being attached at this moment, and left alone. Unless the engine ``lists_idle_addresses``, a
    container without an address does not run, and is judged when it does.
    """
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
        desired = {a.network_id: a.address for a in record.attachments} if record else {}
        for name, address in container.places.items():
            assigned = desired.get(networks.get(name, ""))
            is_right = address == assigned if address else assigned and not lists_idle_addresses
            if name in networks and not is_right:
                unauthorized.append(
                    UnknownAttachment(container.container_id, container.name, name, address)
                )
        if record is None:
            continue
        actual = {networks[name] for name in container.places if name in networks}
        detached += [(ident, network_id) for network_id in desired if network_id not in actual]
        report = ContainerReport(ident, container.container_id, container.name, container.running)
        if report != _report_from_record(record):
            reports.append(report)
    return AttachmentDiff(
        gone=tuple(sorted(removed)),
        left=tuple(detached),
        news=tuple(reports),
        intruders=tuple(unauthorized),
    )


def resolve_container_id(attached: Mapping[str, TaskRecord], label: str, container_id: str) -> str:
    """The identifier in the cluster of an engine's container.

    A label does not prove it: an image that was committed of a container passes its labels on.
    """
    short_id, record = container_id[:_IDENT], attached.get(label)
    if not label or short_id in attached:
        return short_id
    return label if record is None or record.container_id in {"", container_id} else short_id


def _report_from_record(record: TaskRecord) -> ContainerReport:
    return ContainerReport(record.id, record.container_id, record.name, record.serving)
