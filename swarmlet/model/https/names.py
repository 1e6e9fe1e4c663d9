"""Parses the host names and paths of HTTP routes into their normal form.

A ValueError has a message for the user. The state machine parses with these functions, so the
result depends on no installed library, and only on the fixed tables of Unicode 3.2.
"""

import re
from encodings.idna import nameprep
from typing import Final

from swarmlet.model.quantities import quote_input

MAX_HOST_LENGTH: Final = 253
MAX_PATH_LENGTH: Final = 200

WILDCARD: Final = "*."

#: The last labels of names for which no public CA issues certificates.
_LOCAL_SUFFIXES: Final = frozenset(
    {
        *("localhost", "local", "localdomain", "internal", "intranet", "private", "lan", "home"),
        *("corp", "arpa", "test", "example", "invalid"),
    }
)

_EXAMPLE: Final = "such as shop.example.com"
_URL: Final = re.compile(r"(?:(https?)://)?([^/]*?)(?::([0-9]*))?(/.*)?", re.IGNORECASE | re.DOTALL)
_DNS_LABEL: Final = re.compile(r"[a-z0-9_](?:[a-z0-9_-]*[a-z0-9_])?")
_DOTS: Final = re.compile(r"[.\u3002\uff0e\uff61]")
#: Browsers keep these letters, which the older IDNA rules of the standard library replace.
_KEPT_LETTERS: Final = re.compile(r"([\u00df\u03c2])")

_UNRESERVED: Final = frozenset(
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~"
)
#: The punctuation that clients send unencoded in a path.
_PATH_PUNCTUATION: Final = frozenset(b"!$&'()+,;=:@")
_PATH_PIECE: Final = re.compile(rb"%([0-9A-Fa-f]{2})|(.)", re.DOTALL)


def parse_host(text: str) -> str:
    """A host name in lower-case ASCII, without a scheme, a default port or a last dot."""
    quoted = quote_input(text)
    labels = _DOTS.split(_name_in_url(text))
    if len(labels) > 1 and not labels[-1]:
        labels.pop()
    is_wildcard = labels[0] == "*"
    if "*" in "".join(labels[is_wildcard:]) or labels == ["*"]:
        raise ValueError(f"{quoted}: * stands for the whole first part, as in *.example.com")
    ascii_labels = [_ascii_label(label) for label in labels[is_wildcard:]]
    if not all(map(_DNS_LABEL.fullmatch, ascii_labels)) or ascii_labels[-1].isdigit():
        raise ValueError(f"{quoted} is not a host name, {_EXAMPLE}")
    if max(map(len, ascii_labels)) > 63:
        raise ValueError(f"{quoted} has more than 63 characters between two dots")
    host = WILDCARD * is_wildcard + ".".join(ascii_labels)
    if len(host) > MAX_HOST_LENGTH:
        raise ValueError(f"{quoted} is longer than {MAX_HOST_LENGTH} characters")
    return host


def _name_in_url(text: str) -> str:
    """The host part of a name that may be written as the URL of its home page."""
    quoted = quote_input(text)
    if len(text) > 4 * MAX_HOST_LENGTH:
        raise ValueError(f"{quoted} is longer than {MAX_HOST_LENGTH} characters")
    match = _URL.fullmatch(text.strip())
    assert match is not None  # each part is optional
    _, name, port, path = match.groups()
    if path and path.startswith("//"):
        raise ValueError(f"{quoted} is not a host name, {_EXAMPLE}")
    if re.fullmatch(r"[0-9]+(\.[0-9]+){3}\.?|\[?[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*\]?", name):
        raise ValueError(
            f"{quoted} is an IP address; a route needs a host name, {_EXAMPLE} or shop.localhost"
        )
    if port not in {None, "80", "443"}:
        raise ValueError(
            f"{quoted} has a port; routes are served on 80 and 443, and the port of the tasks is "
            "a setting of its own, such as port=8080"
        )
    if path not in {None, "/"}:
        raise ValueError(f"{quoted} has a path; the path is a setting of its own")
    return name


def _ascii_label(label: str) -> str:
    """One label of a name as browsers send it (IDNA); "" if the label is invalid."""
    if label.isascii():
        return label.lower()
    try:
        pieces = _KEPT_LETTERS.split(label)
        mapped = "".join(p if _KEPT_LETTERS.fullmatch(p) else nameprep(p) for p in pieces)
    except UnicodeError:
        return ""
    if mapped.isascii():
        return mapped
    if mapped.startswith("-") or mapped.endswith("-"):
        return ""
    return "xn--" + mapped.encode("punycode").decode("ascii")


def is_wildcard_host(host: str) -> bool:
    """Whether a host name stands for all names with another first label."""
    return host.startswith(WILDCARD)


def wildcard_above(host: str) -> str:
    """The wildcard that matches a name: ``*.example.com`` for ``shop.example.com``."""
    return WILDCARD + host.partition(".")[2]


def matching_names(host: str) -> tuple[str, str]:
    """A name and its wildcard, in the order in which the proxy looks for a request's route."""
    return host, wildcard_above(host)


def is_local_host(host: str) -> bool:
    """Whether no public CA serves a name: it has one label, or ends in .localhost, .lan or such."""
    name = host.removeprefix(WILDCARD)
    return "." not in name or name.rpartition(".")[2] in _LOCAL_SUFFIXES


def parse_path(text: str) -> str:
    """A path prefix, percent-encoded and without a last slash; "" for all paths."""
    quoted, path = quote_input(text), text.strip()
    if len(path) > MAX_PATH_LENGTH:
        raise ValueError(f"{quoted} is longer than {MAX_PATH_LENGTH} characters")
    if not path.startswith("/"):
        raise ValueError(f"{quoted} is not a path that begins with /, such as /api")
    path = path.removesuffix("/**").removesuffix("/*").rstrip("/")
    if "*" in path:
        raise ValueError(
            f"{quoted}: a path has no patterns; /api covers /api and everything below /api/"
        )
    if "?" in path or "#" in path:
        raise ValueError(f"{quoted}: a route has only a path, without ? or #")
    if re.search(r"[\x00-\x1f\x7f\\\ud800-\udfff]|%(?![0-9A-Fa-f]{2})", path):
        raise ValueError(f"{quoted} has a control character, a backslash or a % without its digits")
    if re.search(r"[\s,]/", path):
        raise ValueError(f"{quoted}: a route has one path; add a route for each further path")
    segments = [_encoded_segment(segment) for segment in path.split("/")[1:]]
    if {"", ".", ".."}.intersection(segments):
        raise ValueError(f"{quoted} has an empty part, . or ..; write the path without it")
    encoded = "".join(f"/{segment}" for segment in segments)
    if len(encoded) > MAX_PATH_LENGTH:
        raise ValueError(f"{quoted} is longer than {MAX_PATH_LENGTH} characters when it is encoded")
    if f"{encoded}/".startswith("/.well-known/acme-challenge/"):
        raise ValueError(f"{quoted} is reserved for the orders of certificates")
    return encoded


def _encoded_segment(segment: str) -> str:
    pieces = []
    for escaped, literal in _PATH_PIECE.findall(segment.encode()):
        byte = int(escaped, 16) if escaped else literal[0]
        is_plain = byte in _UNRESERVED or (not escaped and byte in _PATH_PUNCTUATION)
        pieces.append(chr(byte) if is_plain else f"%{byte:02X}")
    return "".join(pieces)
