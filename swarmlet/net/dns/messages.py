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

#: Size limits of a response. With EDNS it is the value of DNS flag day 2020, which also fits VXLAN
#: in WireGuard. Without EDNS it is that of RFC 1035.
UDP_LARGE: Final = 1232
UDP_SMALL: Final = 512
TCP_LARGEST: Final = 65_535

#: A query has a name of at most 255 bytes, and some options.
MAX_QUERY: Final = 4_096

#: A compression pointer to the name in the question section.
_NAME_POINTER: Final = struct.pack("!H", 0xC000 | HEADER)

_TRUNCATED: Final = 0x0200

#: Bytes of the type and the class of a question, behind its name.
_TYPE_AND_CLASS: Final = 4

_TRANSFERS: Final = frozenset({dns.rdatatype.AXFR, dns.rdatatype.IXFR})

#: After one of these response codes, the next upstream server is tried.
_NO_ANSWER: Final = frozenset({1, 2, 4, 5})  # FORMERR, SERVFAIL, NOTIMP, REFUSED


class DnsQuery:
    """A parsed DNS query. ``refusal`` is the response code if it is invalid, otherwise 0."""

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
        """Whether the query has class IN. Other classes are forwarded."""
        return self.message.question[0].rdclass == dns.rdataclass.IN

    @property
    def udp_size(self) -> int:
        """The size limit for a response over UDP."""
        if self.message.edns < 0:
            return UDP_SMALL
        return min(max(self.message.payload, UDP_SMALL), UDP_LARGE)


def parse_query(wire: bytes) -> DnsQuery | None:
    """Parse a query; None for garbage or a response, since answering that might start a loop."""
    if len(wire) > MAX_QUERY:
        return None
    try:
        message = dns.message.from_wire(wire)
    except (dns.exception.DNSException, ValueError):
        return None
    return None if message.flags & dns.flags.QR else DnsQuery(message)


class ResponseTemplate(msgspec.Struct, frozen=True, gc=False):
    """A response without its id. Its records have equal length, and are shuffled on each use."""

    flags: int
    question: bytes
    records: tuple[bytes, ...]
    tail: bytes
    limit: int

    def render(self, ident: bytes, rng: Rng) -> bytes:
        """Encode the response. If the records do not all fit, it is marked as truncated.

        It keeps as many as fit, for clients that never retry over TCP (musl before 1.2.4).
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
    """Build the response template for a query that is not forwarded."""
    reply = _reply(question)
    reply.flags |= dns.flags.AA
    rcode = dns.rcode.NOERROR
    if answer.kind is DnsAnswerKind.ABSENT:
        rcode = dns.rcode.NXDOMAIN
    elif answer.kind is DnsAnswerKind.CLOSED:  # as Docker does
        reply.flags &= ~dns.flags.AA
        rcode = dns.rcode.SERVFAIL
    reply.set_rcode(rcode)
    wire = reply.to_wire()
    flags = int.from_bytes(wire[2:4], "big")
    return ResponseTemplate(
        flags, wire[HEADER : question.end], _records(answer), wire[question.end :], limit
    )


def error_response(question: DnsQuery, rcode: int) -> bytes:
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
    """Whether a response reports a server error, so that the next server should be tried."""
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
            return ()  # a network's name may be invalid in DNS
        return (_NAME_POINTER + struct.pack("!HHIH", 12, 1, answer.ttl, len(name)) + name,)
    return ()


def _refusal(message: dns.message.Message) -> int:
    if message.opcode() != dns.opcode.QUERY:
        return dns.rcode.NOTIMP
    if len(message.question) != 1:
        return dns.rcode.FORMERR
    if message.edns > 0:
        return dns.rcode.BADVERS
    if message.question[0].rdtype in _TRANSFERS:  # zone transfers are not supported
        return dns.rcode.REFUSED
    return dns.rcode.NOERROR
