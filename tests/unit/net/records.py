"""Builders of forwarding records for DNS tests."""

import ipaddress
from typing import Any

from swarmlet.model.forwarding import (
    Attachment,
    ForwardingRecord,
    ForwardingTables,
    NetworkRecord,
    PeerRecord,
    ServiceRecord,
    TaskRecord,
)


def network(name: str, subnet: str, **more: Any) -> NetworkRecord:
    gateway = str(ipaddress.IPv4Network(subnet)[1])
    return NetworkRecord(id=f"id-{name}", name=name, subnet=subnet, gateway=gateway, **more)


def attachments(*specs: str) -> tuple[Attachment, ...]:
    """Attachments from strings of the form ``NETWORK=ADDRESS ALIAS ALIAS``."""
    result = []
    for spec in specs:
        location, *aliases = spec.split()
        name, _, address = location.partition("=")
        result.append(Attachment(f"id-{name}", address, tuple(aliases)))
    return tuple(result)


def service(name: str, *specs: str) -> ServiceRecord:
    return ServiceRecord(id=f"id-{name}", name=name, attachments=attachments(*specs))


def task(name: str, *specs: str, node: int = 1, **more: Any) -> TaskRecord:
    """A task named ``SERVICE.SLOT.ID``, serving by default."""
    service_name, slot, task_id = name.split(".")
    fields: dict[str, Any] = {
        "service_id": f"id-{service_name}",
        "slot": int(slot),
        "serving": True,
    }
    return TaskRecord(
        id=task_id, name=name, node=node, attachments=attachments(*specs), **fields | more
    )


def plain(name: str, *specs: str, node: int = 1, **more: Any) -> TaskRecord:
    """A plain container, running by default."""
    fields: dict[str, Any] = {"serving": True, "container_id": f"{name:0<64}"}
    attached = attachments(*specs)
    return TaskRecord(
        id=f"id-{name}", service_id="", name=name, node=node, attachments=attached, **fields | more
    )


def peer(number: int, **more: Any) -> PeerRecord:
    return PeerRecord(id=f"node{number}", number=number, addr=f"192.0.2.{number}", **more)


def tables(*records: ForwardingRecord, me: int = 1) -> ForwardingTables:
    """Forwarding tables with these records, and with nodes 1 and 2 by default."""
    peers = {p.id: p for p in (peer(1), peer(2))}
    result = ForwardingTables(me=me, peers=peers)
    kinds: dict[type[ForwardingRecord], dict[str, Any]] = {
        PeerRecord: result.peers,
        NetworkRecord: result.networks,
        ServiceRecord: result.services,
        TaskRecord: result.tasks,
    }
    for record in records:
        kinds[type(record)][record.id] = record
    return result
