"""The files that the agent and the DNS resolver share: the name table and the pid file.

Neither is synced to disk. Both are useless after a power cut, and a torn file is detected.
"""

import zlib
from typing import Final

import msgpack
import msgspec

from swarmlet.model.forwarding import ForwardingTables
from swarmlet.runtime.checkpoints import paced

TABLE: Final = "names.table"
RECORD: Final = "resolver.json"

#: Increase this if an older resolver would misread the file. New fields with defaults are fine.
FORMAT: Final = 1

#: The DNS port (RFC 1035). Tests use another one.
PORT: Final = 53

_CHECKSUM: Final = 4

#: A table of more tasks is encoded in a thread, task by task.
MANY_TASKS: Final = 2000


class NameTable(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The resolver's input: the records, the addresses to listen on, and custom name servers.

    ``nameservers`` has the servers of each task's ``DNSConfig``. Other tasks use the host's.
    """

    tables: ForwardingTables
    listen: tuple[str, ...] = ()
    nameservers: dict[str, tuple[str, ...]] = {}
    port: int = PORT


class BadNameTable(ValueError):
    """A name table is damaged, or has an unknown format."""


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(NameTable)


def encode_table(table: NameTable) -> bytes:
    """Encode a name table as a format byte, a CRC-32 and msgpack."""
    if len(table.tables.tasks) > MANY_TASKS:
        table = msgspec.structs.replace(table, tables=with_encoded_tasks(table.tables))
    body = _ENCODER.encode(table)
    return bytes([FORMAT]) + zlib.crc32(body).to_bytes(_CHECKSUM, "big") + body


def with_encoded_tasks(tables: ForwardingTables) -> ForwardingTables:
    """A copy of the tables with the tasks already encoded, to embed in a msgpack message.

    The tasks are encoded one by one, because one long call of msgspec would hold the GIL.
    """
    tasks = bytearray(msgpack.Packer().pack_map_header(len(tables.tasks)))
    for ident, task in paced(tables.tasks.items()):
        tasks += _ENCODER.encode(ident)
        tasks += _ENCODER.encode(task)
    return msgspec.structs.replace(tables, tasks=msgspec.Raw(tasks))


def decode_table(raw: bytes) -> NameTable:
    """Decode a name table. Raises BadNameTable."""
    if not raw:
        raise BadNameTable("it is empty")
    if raw[0] != FORMAT:
        raise BadNameTable(f"it has format {raw[0]}, but this resolver reads format {FORMAT}")
    body = raw[1 + _CHECKSUM :]
    if zlib.crc32(body).to_bytes(_CHECKSUM, "big") != raw[1 : 1 + _CHECKSUM]:
        raise BadNameTable("its checksum is wrong")
    try:
        return _DECODER.decode(body)
    except (msgspec.MsgspecError, ValueError) as exc:
        raise BadNameTable(str(exc)) from exc
