"""A backup's secret can hold the private CA of an S3 server."""

import http.server
import ssl
import threading

import pytest
import trustme
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import restic
from swarmlet.model.volumes.backup_secrets import CA_KEY, format_backup_secret, parse_backup_secret

from tests.needs import needs

KEYS = b"RESTIC_PASSWORD=x\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nAWS_DEFAULT_REGION=r\n"
CA = trustme.CA()
PEM = CA.cert_pem.bytes()
BOM = b"\xef\xbb\xbf"


@pytest.mark.parametrize(
    "secret",
    [
        KEYS + PEM,
        PEM + KEYS,
        KEYS.rstrip() + PEM,
        (BOM + KEYS + BOM + PEM).replace(b"\n", b"\r\n"),
        KEYS + b"RESTIC_CACERT=ca.pem\n" + PEM,
    ],
    ids=["after", "before", "no-last-line-break", "windows", "named-for-plain-restic"],
)
def test_a_secret_may_be_joined_from_the_keys_and_a_certificate(secret):
    values = parse_backup_secret(secret, "s3:https://s3.test/b")
    assert values == parse_backup_secret(KEYS, "/b") | {CA_KEY: PEM.decode()}
    assert parse_backup_secret(format_backup_secret(values), "/b") == values


@pytest.mark.parametrize(
    ("rest", "error"),
    [
        (b"RESTIC_CACERT=/etc/ca.pem", "cat backup.env ca.pem"),
        (PEM[:-30], "line 5 of the secret begins no complete certificate"),
        (PEM + CA.private_key_pem.bytes(), f"line {5 + len(PEM.splitlines())} .* and no key"),
    ],
    ids=["file", "cut-off", "key"],
)
def test_a_backup_secret_with_a_malformed_ca_certificate_is_refused(rest, error):
    with pytest.raises(ValueError, match=error):
        parse_backup_secret(KEYS + rest, "/b")


class EmptyBucket(http.server.BaseHTTPRequestHandler):
    def do_HEAD(self):
        self.send_error(404)

    do_GET = do_HEAD  # noqa: N815 - the library's name

    def log_message(self, *_):
        pass


@pytest.fixture
def bucket(monkeypatch):
    monkeypatch.setattr(restic, "FIRST_TIMEOUT", 10.0)  # restic 0.17 retries a refused certificate
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    CA.issue_cert("127.0.0.1").configure_cert(context)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyBucket) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"s3:https://127.0.0.1:{server.server_port}/bucket"
        server.shutdown()


@needs("restic")
async def test_restic_reaches_a_server_whose_ca_is_in_the_secret(bucket, tmp_path):
    other = trustme.CA().cert_pem.bytes()
    with pytest.raises(restic.RepositoryMissing):
        await restic.Repository(bucket, KEYS + other + PEM, tmp_path).open(create=False)


@needs("restic")
async def test_a_server_with_another_ca_is_not_taken_for_a_missing_repository(bucket, tmp_path):
    other = trustme.CA().cert_pem.bytes()
    with pytest.raises(FailedPrecondition, match=r"not trusted .* add the CA's certificate"):
        await restic.Repository(bucket, KEYS + other, tmp_path).open(create=False)
