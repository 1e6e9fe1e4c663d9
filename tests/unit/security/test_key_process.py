"""Key operations in a child process, and the library's import at its first use."""

import ssl
import subprocess
import sys
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from swarmlet.model.specs import Role
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.security import ca, key_operations, key_process, library

from tests.fakes.world import START

ROOT = ca.create_root(START)
PRIVATE, PUBLIC = key_operations.new_tunnel_key()


def certificate(role, lifetime=Nanos(60 * SECOND), now=START):  # noqa: B008
    subject, request = ca.CertificateSubject("n1", role, "c1"), ca.signing_request(ca.new_key())
    return ca.issue(ROOT, request, subject, now=now, lifetime=lifetime)


@pytest.fixture
def worker(monkeypatch):
    """The state of a worker's daemon; returns the list of its log entries."""
    monkeypatch.setattr(key_process, "enabled", True)
    monkeypatch.setattr(library, "is_loaded", lambda: False)
    with capture_logs() as entries:
        yield entries


@pytest.mark.parametrize("role", Role)
async def test_child_prepares_a_join_and_accepts_only_a_manager(worker, monkeypatch, role):
    monkeypatch.setattr(key_process, "TIMEOUT", 60)
    arguments = ROOT.cert, certificate(role), ca.MANAGER_NAME, START
    monkeypatch.setattr(key_operations, "certifies", None)  # fails in this process
    key, request, is_manager = await key_process.run(
        tuple[str, str, bool], key_operations.prepare_join, *arguments
    )
    assert is_manager is (role is Role.MANAGER)
    assert ca.load_request(request.encode()).public_key() == ca.load_key(key.encode()).public_key()
    assert not worker


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        (("/missing/python",), "No such file"),
        ((sys.executable, "-c", "raise MemoryError"), "MemoryError"),
        (("sh", "-c", "kill -9 $$"), "status -9"),
        (("echo", "[]"), "Expected `str`"),
        (("sleep", "600"), "did not finish"),
    ],
    ids=["missing", "no-memory", "killed", "other-version", "hangs"],
)
async def test_daemon_does_the_work_of_a_failed_child(worker, monkeypatch, program, reason):
    monkeypatch.setattr(key_process, "PROGRAM", program)
    monkeypatch.setattr(key_process, "TIMEOUT", 0.1 if program[0] == "sleep" else 60)
    assert await key_process.run(str, key_operations.public_tunnel_key, PRIVATE) == PUBLIC
    (entry,) = worker
    assert entry["event"] == "key-process-failed"
    assert reason in entry["reason"]
    assert PRIVATE not in str(entry)


FOLLOWER = """
import sys
import swarmlet.daemon, swarmlet.node.manager_modules
from swarmlet.runtime.lazy import RestartNeeded
from swarmlet.security import ca

assert "cryptography.x509" not in sys.modules
sys.modules["cryptography.__about__"].__version__ += sys.argv[1]
try:
    print(ca.create_root(10**18).cert)
except RestartNeeded as exc:
    print(exc.message, "cryptography.x509" in sys.modules)
"""


@pytest.mark.parametrize(
    ("suffix", "output"), [("", "BEGIN CERTIFICATE"), (".1", "has another version) False")]
)
def test_manager_loads_x509_to_sign_unless_the_library_was_replaced(suffix, output):
    checkout = Path(ca.__file__).parents[2]
    command = [sys.executable, "-c", FOLLOWER, suffix]
    assert output in subprocess.check_output(command, cwd=checkout, text=True)


@pytest.mark.parametrize("days", [0, 5, 31, 59, 200, 340, 30_000])
def test_ssl_and_cryptography_read_the_same_certificate_dates(days):
    pem = certificate(Role.WORKER, now=Instant(days * 86_400 * SECOND))
    cert = library.x509.load_pem_x509_certificate(pem.encode())
    dates = cert.not_valid_before_utc, cert.not_valid_after_utc
    assert ca.validity(pem) == tuple(int(date.timestamp()) * SECOND for date in dates)


def test_digest_and_first_certificate_cover_the_same_bytes():
    text = f"a comment\n{ROOT.cert}{ca.create_root(START).cert}".replace("\n", "\r\n")
    assert ca.first_certificate(text) == ROOT.cert
    assert ca.digest(text) == ca.digest(ROOT.cert)
    with pytest.raises(ValueError, match="damaged"):
        ca.validity(ssl.DER_cert_to_PEM_cert(b"no certificate"))
