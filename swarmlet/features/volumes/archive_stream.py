"""Carries a tar archive between a manager and a node: files out of a backup, or into a volume."""

import math
from typing import Annotated, Final

import msgspec
import trio

from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.messages import RepositoryDamaged
from swarmlet.model.volumes.checks import Damage
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.model.volumes.requests import VolumeName
from swarmlet.rpc.calls import ErrorResponse, refusal
from swarmlet.rpc.channel import Channel, stream_errors
from swarmlet.rpc.core.frames import encode_frame
from swarmlet.rpc.nodes import NodeMethod
from swarmlet.rpc.tls_stream import TlsStream

#: A path that stays below a volume's top folder, which is "".
InnerPath = Annotated[str, msgspec.Meta(pattern=r"\A(?!/)(?!(.*/)?\.\.(/|\Z))[^\x00\n]*\Z")]


class ReadFiles(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Send a file or a folder of a volume's backup; with ``contents``, what is in the folder."""

    name: VolumeName
    backup: BackupSpec
    secret: bytes
    path: InnerPath
    contents: bool
    #: See :attr:`.FetchVolumes.refuted`.
    refuted: tuple[str, ...] = ()
    #: The manager can read a :class:`DamageReport`. One of 0.5 cannot.
    takes_damage_report: bool = False


class ExportVolume(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Send the present files of a volume, or one ``entry`` of its top folder."""

    name: VolumeName
    #: No longer path: a container could swap a folder on the way for a link to the node's files.
    entry: Annotated[str, msgspec.Meta(pattern=r"\A(?!\.\.\Z)[^/\x00]*\Z")]
    #: The version stamp that the volume must have.
    stamp: int


class ExportTogether(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Send volumes as they were at one instant. Tasks may be paused for ``max_pause`` seconds."""

    #: The version stamp that each volume must have, by its name.
    stamps: dict[VolumeName, int]
    max_pause: float
    database: DatabaseAccess | None = None


class TakeUpload(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Unpack an archive into the new volume ``temporary``, from which ``name`` will be restored.

    ``subpath`` is the archive's folder with the volume's files; None if nobody has named one.
    """

    name: VolumeName
    #: The volumes that are restored along with ``name``, if the archive is a backup that has them.
    companions: tuple[VolumeName, ...]
    temporary: VolumeName
    subpath: InnerPath | None


class UploadReport(msgspec.Struct, frozen=True, tag=True):
    """The volumes that an upload has made, ``temporary`` first."""

    volumes: tuple[str, ...]
    warnings: tuple[str, ...]


class DamageReport(msgspec.Struct, frozen=True, tag=True):
    """The error for files that cannot be read because their repository is damaged."""

    message: str
    damage: Damage


READ_FILES: Final = NodeMethod[ReadFiles, None]("volume-archive", ReadFiles)
EXPORT_VOLUME: Final = NodeMethod[ExportVolume, None]("volume-export", ExportVolume)
EXPORT_TOGETHER: Final = NodeMethod[ExportTogether, None]("volume-export", ExportTogether)
TAKE_UPLOAD: Final = NodeMethod[TakeUpload, None]("volume-archive", TakeUpload)

_Message = bytes | UploadReport | DamageReport | ErrorResponse


class ArchiveStream:
    """A stream that carries an archive in pieces.

    An empty piece marks the end, so that a lost connection cannot be mistaken for it.
    """

    def __init__(self, stream: TlsStream, peer: str) -> None:
        stream.allow_stalls()  # the reader may wait for its disk, or for a user's pager
        self._channel = Channel[_Message](stream, _Message, peer=peer)

    async def send(self, message: _Message, seconds: float = math.inf) -> None:
        """Send one message on the archive's stream. Raises ConnectionLost."""
        with stream_errors(self._channel.peer), trio.fail_after(seconds):
            await self._channel.stream.send_all(encode_frame(msgspec.msgpack.encode(message)))

    async def send_error(self, error: SwarmletError) -> None:
        await self.send(ErrorResponse(code=error.code, message=error.message, advice=error.advice))

    async def receive_piece(self) -> bytes:
        """Receive the next piece of the archive. Raises the peer's error, or ConnectionLost."""
        piece = await self._receive()
        assert isinstance(piece, bytes)
        return piece

    async def receive_report(self) -> UploadReport:
        """Receive the report that ends an upload. Raises the peer's error, or ConnectionLost."""
        report = await self._receive()
        assert isinstance(report, UploadReport)
        return report

    async def _receive(self) -> bytes | UploadReport:
        message = await self._channel.receive()
        if isinstance(message, ErrorResponse):
            raise refusal(message.code, message.message, message.advice)
        if isinstance(message, DamageReport):
            raise RepositoryDamaged(message.message, message.damage)
        return message

    async def wait_closed(self) -> None:
        """Drop what still arrives, until the other side has closed the stream."""
        try:
            while True:
                await self._channel.receive()
        except SwarmletError:
            return
