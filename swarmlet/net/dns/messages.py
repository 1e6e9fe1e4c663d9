"""DNS queries and responses as bytes (RFC 1035, 6891). Pure.

Of a query, only the header, the question and the fixed fields of EDNS are read. The data of its
records is skipped, and no compression pointer is followed.
"""

import enum
import socket
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from swarmlet.net.plan.dns_names import PTR, A, DnsAnswer, DnsAnswerKind, random_sample
from swarmlet.runtime.clock import Rng

HEADER: Final = 12

#: Size limits of a response. With EDNS it is the value of DNS flag day 2020, which also fits VXLAN
#: in WireGuard. Without EDNS it is that of RFC 1035.
UDP_LARGE: Final = 1232
UDP_SMALL: Final = 512
TCP_LARGEST: Final = 65_535

#: A query has a name of at most 255 bytes, and some options.
MAX_QUERY: Final = 4_096
_MAX_NAME: Final = 255
_MAX_LABEL: Final = 63

#: A length from this value on begins a compression pointer. The second points at the question.
_POINTER: Final = 0xC0
_NAME_POINTER: Final = bytes([_POINTER, HEADER])

#: What follows the name of a question: type and class. Of a record: also TTL and data length.
_QUESTION: Final = struct.Struct("!HH")
_RECORD: Final = struct.Struct("!HHIH")

#: Bits of the header's flags.
_RESPONSE: Final = 0x8000
_OPCODE: Final = 0x7800
_AUTHORITATIVE: Final = 0x0400
_TRUNCATED: Final = 0x0200
_RECURSION_DESIRED: Final = 0x0100
_RECURSION_AVAILABLE: Final = 0x0080

_INTERNET: Final = 1
_OPT: Final = 41
_TRANSFERS: Final = frozenset({251, 252})  # IXFR, AXFR


class DnsCode(enum.IntEnum):
    NOERROR = 0
    FORMERR = 1
    SERVFAIL = 2
    NXDOMAIN = 3
    NOTIMP = 4
    REFUSED = 5
    BADVERS = 16


#: After one of these response codes, the next upstream server is tried.
_NO_ANSWER: Final = frozenset({DnsCode.FORMERR, DnsCode.SERVFAIL, DnsCode.NOTIMP, DnsCode.REFUSED})


class DnsQuery(NamedTuple):
    """A parsed query. ``end`` is that of its questions; ``udp_size`` limits a response over UDP."""

    wire: bytes
    end: int
    name: str
    rtype: int
    #: Queries of other classes are forwarded.
    is_internet_class: bool
    has_edns: bool
    udp_size: int
    #: The response code if the query is invalid.
    refusal: DnsCode


def parse_query(wire: bytes) -> DnsQuery | None:
    """Parse a query; None for garbage or a response, since answering that might start a loop."""
    try:
        return _parse_query(wire) if len(wire) <= MAX_QUERY else None
    except (IndexError, ValueError, struct.error):
        return None


def _parse_query(wire: bytes) -> DnsQuery | None:
    flags, questions, *records = struct.unpack_from("!5H", wire, 2)
    name, rtype, rclass, position, size, version = "", 0, 0, HEADER, UDP_SMALL, None
    for _ in range(questions):
        name, position = _read_name(wire, position)
        rtype, rclass = _QUESTION.unpack_from(wire, position)
        position += _QUESTION.size
    end = position
    for _ in range(sum(records)):
        _, position = _read_name(wire, position)
        kind, payload, ttl, length = _RECORD.unpack_from(wire, position)
        position += _RECORD.size + length
        if kind == _OPT:  # its class and TTL have other meanings
            size, version = min(max(payload, UDP_SMALL), UDP_LARGE), ttl >> 16 & 0xFF
    if flags & _RESPONSE or position != len(wire) or (questions == 1 and not name):
        return None
    checks = (
        (flags & _OPCODE, DnsCode.NOTIMP),
        (questions != 1, DnsCode.FORMERR),
        (version, DnsCode.BADVERS),
        (rtype in _TRANSFERS, DnsCode.REFUSED),
    )
    refusal = next((rcode for is_wrong, rcode in checks if is_wrong), DnsCode.NOERROR)
    return DnsQuery(wire, end, name, rtype, rclass == _INTERNET, version is not None, size, refusal)


def _read_name(wire: bytes, start: int) -> tuple[str, int]:
    """A name without its final dot, and its end. The root is "."; a compressed name is ""."""
    labels, position = list[bytes](), start
    while length := wire[position]:
        if length >= _POINTER:
            return "", position + len(_NAME_POINTER)
        position += 1 + length
        if length > _MAX_LABEL or position - start >= _MAX_NAME:
            raise ValueError("too long")
        labels.append(wire[position - length : position].replace(b".", b"\\046"))
    return b".".join(labels).decode("ascii", "backslashreplace") or ".", position + 1


def response(query: DnsQuery, answer: DnsAnswer, limit: int, rng: Rng) -> bytes:
    """Encode the answer to a query. If its addresses do not all fit, it is marked as truncated.

    It keeps as many as fit, for clients that never retry over TCP (musl before 1.2.4).
    """
    if answer.kind is DnsAnswerKind.CLOSED:  # as Docker does
        return encode(query, DnsCode.SERVFAIL)
    if answer.kind is DnsAnswerKind.ABSENT:
        return encode(query, DnsCode.NXDOMAIN, _AUTHORITATIVE)
    if answer.kind is DnsAnswerKind.POINTER:
        return encode(query, DnsCode.NOERROR, _AUTHORITATIVE, _pointer_records(answer))
    head = _NAME_POINTER + _RECORD.pack(A, _INTERNET, answer.ttl, 4)
    fit = (limit - len(encode(query, DnsCode.NOERROR))) // (len(head) + 4)
    records = [head + socket.inet_aton(a) for a in random_sample(answer.addresses, fit, rng)]
    flags = _AUTHORITATIVE | (_TRUNCATED if fit < len(answer.addresses) else 0)
    return encode(query, DnsCode.NOERROR, flags, records)


def _pointer_records(answer: DnsAnswer) -> list[bytes]:
    labels = answer.name.encode().split(b".")
    if len(answer.name) + 2 > _MAX_NAME or not all(0 < len(one) <= _MAX_LABEL for one in labels):
        return []  # a network's name may be invalid in DNS
    name = b"".join(bytes([len(label)]) + label for label in (*labels, b""))
    return [_NAME_POINTER + _RECORD.pack(PTR, _INTERNET, answer.ttl, len(name)) + name]


def encode(query: DnsQuery, rcode: DnsCode, flags: int = 0, records: Sequence[bytes] = ()) -> bytes:
    """A response with the query's id and questions. EDNS carries the high bits of ``rcode``."""
    ident, asked, questions = struct.unpack_from("!3H", query.wire)
    flags |= _RESPONSE | _RECURSION_AVAILABLE | asked & (_OPCODE | _RECURSION_DESIRED) | rcode & 0xF
    header = struct.pack("!6H", ident, flags, questions, len(records), 0, query.has_edns)
    edns = b"\0" + _RECORD.pack(_OPT, UDP_LARGE, rcode >> 4 << 24, 0) if query.has_edns else b""
    return b"".join((header, query.wire[HEADER : query.end], *records, edns))


def is_response_to(question: bytes, end: int, wire: bytes) -> bool:
    """Whether ``wire`` is an answer to ``question``, whose question section ends at ``end``.

    Names may come back in another case. A server that refuses may leave the question out.
    """
    if len(wire) < HEADER or wire[:2] != question[:2] or not wire[2] & 0x80:
        return False
    if wire[4:6] == b"\0\0":
        return is_server_failure(wire)
    return wire[4:6] == b"\0\1" and wire[HEADER:end].lower() == question[HEADER:end].lower()


def is_server_failure(wire: bytes) -> bool:
    """Whether a response reports a server error, so that the next server should be tried."""
    return wire[3] & 0x0F in _NO_ANSWER
