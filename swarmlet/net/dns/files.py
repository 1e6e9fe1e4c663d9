"""The files through which the agent and the resolver's process talk, in one directory.

The agent replaces the table, a file with all that the resolver needs; the resolver's process says
in its record who it is. Neither is synced to disk: both are worthless after a power cut, and a torn
one is noticed.
"""

import zlib
from typing import Final

import msgpack
import msgspec

from swarmlet.model.forwarding import ForwardingTables
from swarmlet.runtime.checkpoints import paced

TABLE: Final = "names.table"
RECORD: Final = "resolver.json"

#: Raised when an older resolver would misread the file; new fields with defaults do not need it.
FORMAT: Final = 1

#: DNS (RFC 1035); another one is for tests.
PORT: Final = 53

_CHECKSUM: Final = 4

#: A table of more tasks is encoded in a thread, task by task.
MANY_TASKS: Final = 2000


class NameTable(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the resolver answers, where, and whom it asks for the rest.

    ``listen`` are the gateway addresses of the networks of this node. ``nameservers``, by task, are
    those that a service names (``DNSConfig``); other tasks get the host's.
    """

    tables: ForwardingTables
    listen: tuple[str, ...] = ()
    nameservers: dict[str, tuple[str, ...]] = msgspec.field(
        default_factory=dict[str, tuple[str, ...]]
    )
    port: int = PORT


class BadNameTable(ValueError):
    """The table cannot be used. The message says why."""


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(NameTable)


def encode_table(table: NameTable) -> bytes:
    """Format, checksum, msgpack."""
    if len(table.tables.tasks) > MANY_TASKS:
        table = msgspec.structs.replace(table, tables=with_encoded_tasks(table.tables))
    body = _ENCODER.encode(table)
    return bytes([FORMAT]) + zlib.crc32(body).to_bytes(_CHECKSUM, "big") + body


def with_encoded_tasks(tables: ForwardingTables) -> ForwardingTables:
    """A stand-in that encodes to the same msgpack, and is good for nothing else.

    Its tasks are encoded one by one, because no other thread runs during a call of msgspec.
    """
    tasks = bytearray(msgpack.Packer().pack_map_header(len(tables.tasks)))
    for ident, task in paced(tables.tasks.items()):
        tasks += _ENCODER.encode(ident)
        tasks += _ENCODER.encode(task)
    return msgspec.structs.replace(tables, tasks=msgspec.Raw(tasks))


def decode_table(raw: bytes) -> NameTable:
    """Read back; raises BadNameTable."""
    if not raw or raw[0] != FORMAT:
        message = (
            f"it has format {raw[0]}, but this resolver reads format {FORMAT}"
            if raw
            else "it is empty"
        )
        raise BadNameTable(message)
    body = raw[1 + _CHECKSUM :]
    if zlib.crc32(body).to_bytes(_CHECKSUM, "big") != raw[1 : 1 + _CHECKSUM]:
        message = "its checksum is wrong"
        raise BadNameTable(message)
    try:
        return _DECODER.decode(body)
    except (msgspec.MsgspecError, ValueError) as exc:
        raise BadNameTable(str(exc)) from exc
