"""DNS queries and responses as bytes (RFC 1035, 6891). Pure.

dnspython parses each query, which is untrusted input, and builds a template of the response. The
address records, sixteen bytes each, are inserted here. So one template serves all responses to a
query, each with its own order and truncation.
"""

import socket
import struct
from typing import Final

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import msgspec

from swarmlet.net.plan.dns_names import DnsAnswer, DnsAnswerKind, random_sample
from swarmlet.runtime.clock import Rng

HEADER: Final = 12

#: What an answer may have over UDP: this much when the asker says that it takes as much (DNS flag
#: day 2020: fits every path, a VXLAN in WireGuard too), else what RFC 1035 says.
UDP_LARGE: Final = 1232
UDP_SMALL: Final = 512
TCP_LARGEST: Final = 65_535

#: A question is a name of 255 bytes at most and some options.
LARGEST_QUESTION: Final = 4_096

#: Pointer to the name in the question, which is where our answers' names are.
_NAME_POINTER: Final = struct.pack("!H", 0xC000 | HEADER)

_TRUNCATED: Final = 0x0200

#: Bytes of the type and the class of a question, behind its name.
_TYPE_AND_CLASS: Final = 4

_TRANSFERS: Final = frozenset({dns.rdatatype.AXFR, dns.rdatatype.IXFR})

#: An upstream that says one of these may be worse off than the next one.
_NO_ANSWER: Final = frozenset({1, 2, 4, 5})  # FORMERR, SERVFAIL, NOTIMP, REFUSED


class DnsQuery:
    """One question, read. ``refusal`` is an error code if it is one that is not even looked up."""

    __slots__ = ("end", "message", "name", "refusal", "rtype")

    def __init__(self, message: dns.message.Message) -> None:
        self.message = message
        self.refusal = _refusal(message)
        self.name, self.rtype, self.end = "", 0, HEADER
        if message.question:
            question = message.question[0]
            self.name = question.name.to_text(omit_final_dot=True)
            self.rtype = int(question.rdtype)
            self.end += len(question.name.to_wire() or b"") + _TYPE_AND_CLASS

    @property
    def is_internet_class(self) -> bool:
        """Whether it is of the class that all names are of: the others go outside."""
        return self.message.question[0].rdclass == dns.rdataclass.IN

    @property
    def udp_size(self) -> int:
        """The longest answer over UDP."""
        if self.message.edns < 0:
            return UDP_SMALL
        return min(max(self.message.payload, UDP_SMALL), UDP_LARGE)


def parse_query(wire: bytes) -> DnsQuery | None:
    """Read a question; None if it is none, which is dropped: an answer might start a loop."""
    if len(wire) > LARGEST_QUESTION:
        return None
    try:
        message = dns.message.from_wire(wire)
    except (dns.exception.DNSException, ValueError):
        return None
    return None if message.flags & dns.flags.QR else DnsQuery(message)


class ResponseTemplate(msgspec.Struct, frozen=True, gc=False):
    """An answer without its identifier and the order of its records, all of one length."""

    flags: int
    question: bytes
    records: tuple[bytes, ...]
    tail: bytes
    limit: int

    def render(self, ident: bytes, rng: Rng) -> bytes:
        """Make the answer. What has no room is left out and the answer marked: TCP has room.

        As many as fit stay in it, for resolvers that never ask again (musl before 1.2.4).
        """
        flags, records = self.flags, self.records
        if len(records) > 1:
            bytes_left = self.limit - HEADER - len(self.question) - len(self.tail)
            fit = bytes_left // len(records[0])
            if fit < len(records):
                flags |= _TRUNCATED
            records = tuple(random_sample(records, fit, rng))
        extra = 1 if self.tail else 0
        counts = struct.pack("!HHHHH", flags, 1, len(records), 0, extra)
        return b"".join((ident, counts, self.question, *records, self.tail))


def response_template(question: DnsQuery, answer: DnsAnswer, limit: int) -> ResponseTemplate:
    """What answers ``question``; not for answers that others have (FOREIGN)."""
    reply = _reply(question)
    reply.flags |= dns.flags.AA
    rcode = dns.rcode.NOERROR
    if answer.kind is DnsAnswerKind.ABSENT:
        rcode = dns.rcode.NXDOMAIN
    elif answer.kind is DnsAnswerKind.CLOSED:  # what Docker says there
        reply.flags &= ~dns.flags.AA
        rcode = dns.rcode.SERVFAIL
    reply.set_rcode(rcode)
    wire = reply.to_wire()
    flags = int.from_bytes(wire[2:4], "big")
    return ResponseTemplate(
        flags, wire[HEADER : question.end], _records(answer), wire[question.end :], limit
    )


def error_response(question: DnsQuery, rcode: int) -> bytes:
    """An answer that says that there is none."""
    reply = _reply(question)
    reply.set_rcode(dns.rcode.Rcode(rcode))
    return reply.to_wire()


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
    """Whether an answer says that the server could not answer, so that the next one may."""
    return wire[3] & 0x0F in _NO_ANSWER


def _reply(question: DnsQuery) -> dns.message.Message:
    return dns.message.make_response(
        question.message, recursion_available=True, our_payload=UDP_LARGE
    )


def _records(answer: DnsAnswer) -> tuple[bytes, ...]:
    if answer.kind is DnsAnswerKind.ADDRESSES:
        head = _NAME_POINTER + struct.pack("!HHIH", 1, 1, answer.ttl, 4)
        return tuple(head + socket.inet_aton(address) for address in answer.addresses)
    if answer.kind is DnsAnswerKind.POINTER:
        try:
            name = dns.name.from_text(answer.name, origin=dns.name.root).to_wire() or b""
        except (dns.exception.DNSException, ValueError):
            return ()  # a network may have a name that is none in DNS
        return (_NAME_POINTER + struct.pack("!HHIH", 12, 1, answer.ttl, len(name)) + name,)
    return ()


def _refusal(message: dns.message.Message) -> int:
    if message.opcode() != dns.opcode.QUERY:
        return dns.rcode.NOTIMP
    if len(message.question) != 1:
        return dns.rcode.FORMERR
    if message.edns > 0:
        return dns.rcode.BADVERS
    if message.question[0].rdtype in _TRANSFERS:  # answered in many messages, and wanted by nobody
        return dns.rcode.REFUSED
    return dns.rcode.NOERROR
