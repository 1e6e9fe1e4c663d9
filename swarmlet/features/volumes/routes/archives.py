"""``/swarmlet/volumes/{name}/…``: tar archives out of a backup or a volume, and into a volume."""

from contextlib import suppress
from typing import Final, TypeVar

import msgspec
import trio

from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.control.volumes.node_requests import reading_of
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.features.volumes.archive_stream import (
    EXPORT_TOGETHER,
    EXPORT_VOLUME,
    READ_FILES,
    TAKE_UPLOAD,
    ArchiveStream,
    ExportTogether,
    ExportVolume,
    InnerPath,
    ReadFiles,
    TakeUpload,
)
from swarmlet.features.volumes.messages import RepositoryDamaged
from swarmlet.features.volumes.node.files import in_background
from swarmlet.features.volumes.routes.operations import (
    backup_to_read,
    plan_upload,
    report_damage,
    secret_for_node,
    volume_to_read,
)
from swarmlet.model.api.volume_operations import (
    BackupFilesQuery,
    UploadedVolumes,
    VolumeExportQuery,
    VolumeUploadQuery,
)
from swarmlet.model.quantities import quote_input
from swarmlet.rpc.channel import ConnectionLost, OlderPeer
from swarmlet.rpc.nodes import NodeMethod, closed_on_error
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.state.lookup import node_name

_Request = TypeVar("_Request")

#: Seconds in which a node must take the next piece of an upload.
_PIECE_TIMEOUT: Final = 120.0


async def read_files(call: ApiCall, query: BackupFilesQuery) -> ApiResponse:
    """Download the file or folder ``path`` from a volume's backup, as a tar archive."""
    name, backup, node_id = await backup_to_read(call, query, unpacks=True)
    path = _inner_path(query.path)
    group = call.backend.view().volumes.get(name)
    request = ReadFiles(
        name=name,
        backup=backup,
        secret=secret_for_node(call, backup),
        path=path,
        contents=not path or query.path.endswith("/."),
        refuted=(group.failed_id,) if group and group.failed_id else (),
        takes_damage_report=True,
    )
    connection = await _open(call, node_id, READ_FILES, request)
    stream = ArchiveStream(connection, _title(call, node_id))
    # The response waits for the first piece, so that a missing file gets a status of its own.
    async with closed_on_error(connection), in_background(call.exchange.watch_client):
        try:
            first = await stream.receive_piece()
        except RepositoryDamaged as exc:
            await report_damage(call, name, backup.repository, exc.damage)
            raise
    return _relayed(call, connection, stream, first)


async def export(call: ApiCall, query: VolumeExportQuery) -> ApiResponse:
    """Download a volume, one top-level ``entry`` of it, or several volumes ``together``, as tar."""
    if query.together:
        return await _export_together(call, query.together.split(","))
    group = await volume_to_read(call)
    entry = _inner_path(query.entry)
    if "/" in entry:
        raise InvalidInput(f"{quote_input(entry)} is no entry of a volume's top folder")
    request = ExportVolume(name=call.params["name"], entry=entry, stamp=group.stamp)
    return await _exported(call, group.primary, EXPORT_VOLUME, request)


async def _export_together(call: ApiCall, names: list[str]) -> ApiResponse:
    if call.params["name"] not in names or not all(names):
        raise InvalidInput("together: a list of volumes is wanted, with the one in the path")
    groups = {name: await volume_to_read(call, name) for name in names}
    group = groups[call.params["name"]]
    for name, other in groups.items():
        has_other_database = other.database is not None and name not in group.names
        if other.primary != group.primary or has_other_database:
            raise FailedPrecondition(
                f"volume {name} is not kept together with {call.params['name']}",
                advice="if one of them has just moved, try again",
            )
    max_pause, database = reading_of(call.backend.view(), group, names)
    request = ExportTogether(
        stamps={name: other.stamp for name, other in groups.items()},
        max_pause=max_pause,
        database=database,
    )
    return await _exported(call, group.primary, EXPORT_TOGETHER, request)


async def _exported(
    call: ApiCall, node_id: str, method: NodeMethod[_Request, None], request: _Request
) -> ApiResponse:
    way = "take a backup's files with swarmlet cp --backup"
    connection = await _open(call, node_id, method, request, other_way=way)
    stream = ArchiveStream(connection, _title(call, node_id))
    async with closed_on_error(connection), in_background(call.exchange.watch_client):
        first = await stream.receive_piece()
    return _relayed(call, connection, stream, first)


def _relayed(
    call: ApiCall, connection: TlsStream, stream: ArchiveStream, first: bytes
) -> ApiResponse:
    async def relay() -> None:
        async with connection:
            piece = first
            while piece:
                await call.exchange.send(piece)
                piece = await stream.receive_piece()

    return ApiResponse(headers=[(b"Content-Type", b"application/x-tar")], stream=relay)


async def upload(call: ApiCall, query: VolumeUploadQuery) -> UploadedVolumes:
    """Unpack a tar archive into temporary volumes.

    A copy that breaks off must not count as the volume's data, so a restore from them comes next.
    """
    subpath = None if query.subpath is None else _inner_path(query.subpath)
    group, node_id = await plan_upload(call, query.node)
    name = call.params["name"]
    request = TakeUpload(
        name=name,
        companions=tuple(other for other in group.names if other != name),
        temporary=f"swarmlet-upload-{call.backend.new_id()[-10:]}",
        subpath=subpath,
    )
    async with await _open(call, node_id, TAKE_UPLOAD, request) as connection:
        stream = ArchiveStream(connection, _title(call, node_id))
        send, receive = trio.open_memory_channel[UploadedVolumes](1)

        async def await_report() -> None:
            report = await stream.receive_report()
            send.send_nowait(UploadedVolumes(node_id, report.volumes, report.warnings))

        # The node's refusal ends the upload at once, not after gigabytes.
        async with in_background(await_report):
            while piece := await call.exchange.receive_body():
                await stream.send(piece, _PIECE_TIMEOUT)
            await stream.send(b"", _PIECE_TIMEOUT)
            response = await receive.receive()
    return response


def _inner_path(text: str) -> str:
    """A client's path in its shortest form, without the first slash. Raises InvalidInput."""
    path = "/".join(part for part in text.split("/") if part not in {"", "."})
    with suppress(msgspec.ValidationError):
        return msgspec.convert(path, InnerPath)
    raise InvalidInput(f"{quote_input(text)} is no path inside a volume")


def _title(call: ApiCall, node_id: str) -> str:
    return f"node {node_name(call.backend.view(), node_id)}"


async def _open(
    call: ApiCall,
    node_id: str,
    method: NodeMethod[_Request, None],
    request: _Request,
    *,
    other_way: str = "name another with --node",
) -> TlsStream:
    try:
        stream: TlsStream = await call.backend.nodes().open(node_id, method, request)
    except OlderPeer as exc:
        raise FailedPrecondition(
            f"{_title(call, node_id)} runs an older release, which cannot do this",
            advice=f"upgrade it, or {other_way}",
        ) from exc
    except ConnectionLost as exc:
        raise ConnectionLost(
            f"{_title(call, node_id)} does not answer ({exc.message})",
            advice=f"try again, or {other_way}",
        ) from exc
    return stream
