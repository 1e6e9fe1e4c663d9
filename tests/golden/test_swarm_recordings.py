"""The recordings of a real Swarm hold no secret, and nothing of the machine that made them."""

import base64
import re
from collections.abc import Iterator
from typing import Final

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key
from swarmlet.model.json_types import Json

from tests.golden.swarm import NAMES, conversation

#: What stands in place of a recorded value.
PLACEHOLDERS: Final = {
    "SWMTKN-1-placeholder-placeholder",
    "SWMKEY-1-placeholder",
    base64.b64encode(b"placeholder").decode(),
    "registry.example",
    "https://registry.example/v1/",
    "/var/lib/docker",
}

PATHS_IN_CONTAINERS: Final = {"/c", "/v", "/www"}

SECRET_FIELD: Final = re.compile(
    r"(?i)^(data|worker|manager)$|token$|key$|auth|passw|credentials$|proxy$"
)

SUSPICIOUS_TEXTS: Final = {
    "a token or an unlock key": re.compile(r"SWM(TKN|KEY)"),
    "a key or a certificate": re.compile(r"-----BEGIN"),
    "a host": re.compile(r"://|\b[\w-]+\.(io|com|org|net|dev|internal|local)\b|\w:\d+/"),
    "a path": re.compile(r"(^|[\s=:\"'])/\w|^\w+/[a-z]+"),
}

#: Docker's identifiers of objects and of containers, which look like base64.
IDENTIFIER: Final = re.compile(r"\b([0-9a-z]{25}|[0-9a-f]{64})\b")

#: Padded base64 of any length, or a run of its characters that is longer than any recorded word.
BASE64: Final = re.compile(r"[A-Za-z0-9+/]{2,}==?(?!\S)|[A-Za-z0-9+/]{32,}")


def findings(value: Json, field: str = "") -> Iterator[str]:
    """What must not be published in a recorded value, by field."""
    if field == "TLSInfo":
        yield from findings_in_certificate(value)
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from findings(key, "a field's name")
            yield from findings(inner, key)
    elif isinstance(value, list):
        for item in value:
            yield from findings(item, field)
    elif isinstance(value, str) and value not in {"", *PLACEHOLDERS, *PATHS_IN_CONTAINERS}:
        yield from (f"{field}: {what}" for what in findings_in_text(value, field))


def findings_in_text(text: str, field: str) -> Iterator[str]:
    if SECRET_FIELD.search(field):
        yield "a secret"
    for what, pattern in SUSPICIOUS_TEXTS.items():
        if pattern.search(text):
            yield what
    if field != "a field's name" and BASE64.search(IDENTIFIER.sub("", text)):
        yield "base64"


def findings_in_certificate(info: Json) -> Iterator[str]:
    """``TLSInfo`` may hold one certificate, its subject, and the public key of an issuer."""
    certificate = x509.load_pem_x509_certificate(info["TrustRoot"].encode())
    issuer = load_der_public_key(base64.b64decode(info["CertIssuerPublicKey"]))
    key = issuer.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    public = {
        "TrustRoot": certificate.public_bytes(Encoding.PEM).decode(),
        "CertIssuerSubject": base64.b64encode(certificate.subject.public_bytes()).decode(),
        "CertIssuerPublicKey": base64.b64encode(key).decode(),
    }
    if info != public:
        yield "TLSInfo: more than a certificate"


def test_the_recordings_hold_no_secret_no_host_and_no_path():
    found = {
        f"{name}: {finding}"
        for name in NAMES
        for call in conversation(name)
        for finding in findings([call.request, call.response])
    }
    assert "09-unlock-key" in NAMES
    assert sorted(found) == []


@pytest.mark.parametrize(
    ("value", "finding"),
    [
        ({"JoinTokens": {"Worker": "abc"}}, "Worker: a secret"),
        ({"UnlockKey": "abc"}, "UnlockKey: a secret"),
        ({"Spec": {"Data": "c2Vj"}}, "Data: a secret"),
        ({"RegistryAuth": "abc"}, "RegistryAuth: a secret"),
        ({"message": "bad token SWMTKN-1-a-b"}, "message: a token or an unlock key"),
        ({"Env": ["-----BEGIN EC PRIVATE KEY-----"]}, "Env: a key or a certificate"),
        ({"Env": ["A=c2VjCg=="]}, "Env: base64"),
        ({"Args": [base64.b64encode(b"SWMTKN-1-abcdefghijklmno").decode()]}, "Args: base64"),
        ({"Mirrors": ["http://mirror"]}, "Mirrors: a host"),
        ({"Image": "mirror:5000/web"}, "Image: a host"),
        ({"IndexConfigs": {"example.org": {}}}, "a field's name: a host"),
        ({"Source": "/home/me"}, "Source: a path"),
    ],
)
def test_the_scan_of_recordings_detects_a_secret_a_host_name_or_a_path(value, finding):
    assert finding in list(findings(value))


def test_the_scan_of_recordings_detects_a_private_key_appended_to_a_certificate():
    info = conversation("07-swarm-ca")[0].response["TLSInfo"]
    info["TrustRoot"] += "-----BEGIN EC PRIVATE KEY-----\nAAAA\n-----END EC PRIVATE KEY-----\n"
    assert list(findings({"TLSInfo": info})) == ["TLSInfo: more than a certificate"]
