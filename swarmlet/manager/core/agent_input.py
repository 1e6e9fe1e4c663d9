"""Validates and bounds the messages of agents, and turns them into commands. Pure.

A worker must not be able to fill the Raft log, or to report on other nodes' tasks.
"""

import ipaddress
import re
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.errors import InvalidInput
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.objects import AttachedContainer, ContainerReport, NodeDescription, TaskStatus
from swarmlet.model.serving import MAX_PORTS
from swarmlet.rpc.channel import UNREADABLE
from swarmlet.rpc.core.frames import RemoteProtocolError
from swarmlet.rpc.core.messages import AgentMessage, Hello, StatusReport
from swarmlet.state.commands import AttachContainer, ReportContainers, ReportTasks, TaskReport
from swarmlet.state.store import StoreView

# Size limits in bytes for each text of a status, and for a whole node description.
MAX_TEXT: Final = 2_000
MAX_DESCRIPTION: Final = 64 << 10

#: Statuses in one command.
MAX_REPORTED: Final = 100


# Size limits of an attached container: bytes when encoded, and characters for each name.
MAX_CONTAINER: Final = 16 << 10
MAX_NAME: Final = 255

_IDENT: Final = re.compile(r"[0-9a-z]{25}")


def validate_hello(message: AgentMessage, peer: str) -> Hello:
    """Return a session's first message if it is a valid Hello. Raises RemoteProtocolError."""
    if not isinstance(message, Hello):
        raise RemoteProtocolError(f"{peer} did not say hello")
    validate_description(message.description, peer)
    if not 0 < message.listen_port < 65_536:
        raise RemoteProtocolError(f"{peer} sent an invalid port: {message.listen_port}")
    if message.addr and not _is_address(message.addr):
        raise RemoteProtocolError(f"{peer} sent an invalid address: {message.addr[:MAX_NAME]!r}")
    return message


def _is_address(text: str) -> bool:
    try:
        return not ipaddress.ip_address(text).is_unspecified
    except ValueError:
        return False


def validate_description(description: NodeDescription, peer: str) -> None:
    """Raise RemoteProtocolError if a node's description is too large."""
    if _encoded_size(description) > MAX_DESCRIPTION:
        raise RemoteProtocolError(f"{peer} sent a description that is too long")


def with_own_keys(view: StoreView, node_id: str, description: NodeDescription) -> NodeDescription:
    """Drop the WireGuard keys from a node's description if another node already has one of them.

    A duplicate key would divert that node's packets.
    """
    tunnel = description.tunnel
    if tunnel is None:
        return description
    stored = view.node(node_id)
    if stored and stored.description and stored.description.tunnel == tunnel:
        return description
    if any(owner != node_id for key in tunnel.lanes for owner in view.tunnel_key_owners(key)):
        return replace(description, tunnel=None)
    return description


class _Statuses(msgspec.Struct, tag="Report"):
    """A status report whose statuses are decoded one by one."""

    seq: int
    statuses: tuple[tuple[str, msgspec.Raw], ...]


def decode_known_statuses(message: bytes) -> StatusReport | None:
    """Decode a status report, skipping the statuses that only a newer version can decode.

    An agent resends unacknowledged reports, so refusing the whole report would block all statuses.
    """
    try:
        report = msgspec.msgpack.decode(message, type=_Statuses)
    except UNREADABLE:
        return None
    statuses = ((id_, _decode_status(status)) for id_, status in report.statuses)
    return StatusReport(
        seq=report.seq, statuses=tuple((i, status) for i, status in statuses if status)
    )


def _decode_status(message: msgspec.Raw) -> TaskStatus | None:
    try:
        return msgspec.msgpack.decode(message, type=TaskStatus)
    except UNREADABLE:
        return None


def without_recorded(view: StoreView, report: StatusReport) -> StatusReport:
    """Drop the task statuses that are already stored from a report: agents resend them all."""
    changed = (
        (task_id, status)
        for task_id, status in dict(report.statuses).items()
        if (task := view.task(task_id)) is not None and task.status != status
    )
    return replace(report, statuses=tuple(changed))


def report_commands(view: StoreView, node_id: str, report: StatusReport) -> list[ReportTasks]:
    """Turn a status report into commands of bounded size, only for the node's own tasks."""
    reports = [
        TaskReport(id_, _truncate_status(_with_own_container(view, id_, status)))
        for id_, status in report.statuses
        if (task := view.task(id_)) is not None and task.node_id == node_id
        if not _changes_end(task.status, status)
    ]
    return [
        ReportTasks(node_id=node_id, reports=tuple(reports[start : start + MAX_REPORTED]))
        for start in range(0, len(reports), MAX_REPORTED)
    ]


def _changes_end(stored: TaskStatus, reported: TaskStatus) -> bool:
    """Whether a report would give an ended task another end.

    A node that could not save a status reads the end from the container again after a restart. It
    would call a task failed that it has stopped itself, and so pause a good update.
    """
    return stored.state.ended and reported.state is not stored.state


def _with_own_container(view: StoreView, task_id: str, status: TaskStatus) -> TaskStatus:
    """A status without its container if the ID is malformed or belongs to another slot or node.

    Requests for a container are routed to the node of its task.
    """
    if status.container is None:
        return status
    ident = status.container.container_id
    holder = view.task_by_container(ident)
    task = view.task(task_id)
    is_own = holder is None or (
        task is not None and (holder.slot_key, holder.node_id) == (task.slot_key, task.node_id)
    )
    if ENGINE_ID.fullmatch(ident) and is_own:
        return status
    return replace(status, container=None)


def _truncate_status(status: TaskStatus) -> TaskStatus:
    return replace(
        status,
        message=_truncate(status.message),
        err=_truncate(status.err),
        failed_check=_truncate(status.failed_check),
        unready=_truncate(status.unready),
        listens=status.listens and status.listens[:MAX_PORTS],
        spared_service="",  # only the scheduler names one
    )


def _truncate(text: str) -> str:
    return text.encode()[:MAX_TEXT].decode(errors="ignore")


def attach_command(node_id: str, requested: AttachedContainer) -> AttachContainer:
    """A validated command that attaches a container on the calling node. Raises InvalidInput."""
    container = AttachedContainer(
        id=requested.id,
        node_id=node_id,
        name=requested.name,
        container_id=requested.container_id,
        hostname=requested.hostname,
        attachments=requested.attachments,
    )
    names = [requested.name, requested.container_id, requested.hostname]
    names += [name for a in requested.attachments for name in (a.network_id, a.address, *a.aliases)]
    if not _IDENT.fullmatch(requested.id) or not requested.attachments:
        raise InvalidInput("a container needs an identifier and a network")
    if any(len(n) > MAX_NAME for n in names) or _encoded_size(container) > MAX_CONTAINER:
        raise InvalidInput(
            f"container {_truncate(requested.name)[:MAX_NAME]}: its names are too long"
        )
    return AttachContainer(container=container)


def container_report_commands(
    node_id: str, reports: Sequence[ContainerReport]
) -> list[ReportContainers]:
    """Turn a node's reports on its attached containers into commands. Raises InvalidInput."""
    for report in reports:
        if max(len(report.id), len(report.name), len(report.container_id)) > MAX_NAME:
            raise InvalidInput("the name or the identifier of a container is too long")
    return [
        ReportContainers(node_id=node_id, reports=tuple(reports[start : start + MAX_REPORTED]))
        for start in range(0, len(reports), MAX_REPORTED)
    ]


def _encoded_size(message: msgspec.Struct) -> int:
    return len(msgspec.msgpack.encode(message))
