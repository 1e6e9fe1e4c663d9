"""Keys and chains are read in the forms that users have, and bad ones are refused with a reason."""

import itertools
import ssl
import subprocess

import pytest
import trustme
from cryptography.hazmat.primitives import serialization
from swarmlet.security.https.pem_bundles import BundleError, read_bundle

from tests.needs import needs

ROOT = trustme.CA()
MIDDLE = ROOT.create_child_ca()
ISSUED = MIDDLE.issue_cert("Shop.example.com", "*.apps.example.com")
KEY, (LEAF, CHAIN) = ISSUED.private_key_pem.bytes(), (p.bytes() for p in ISSUED.cert_chain_pems)
OTHER = trustme.CA().issue_cert("other.test")


def encrypted(form):
    key = serialization.load_pem_private_key(KEY, None)
    password = serialization.BestAvailableEncryption(b"password")
    return key.private_bytes(serialization.Encoding.PEM, form, password)


def self_signed(*options):
    command = ("openssl", "req", "-x509", "-nodes", "-subj", "/CN=a.test", "-keyout", "-", *options)
    return subprocess.run(command, capture_output=True, check=True).stdout


def test_pem_blocks_in_any_order_give_the_chain_without_roots_or_unrelated_certificates(tmp_path):
    extra = ROOT.cert_pem.bytes() + OTHER.cert_chain_pems[0].bytes() + LEAF
    orders = itertools.permutations((KEY, LEAF, CHAIN, extra))
    (bundle,) = {read_bundle(b"".join(order)) for order in orders}
    assert bundle.chain.encode() == LEAF + CHAIN
    (tmp_path / "pem").write_text(bundle.key + bundle.chain)
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(tmp_path / "pem")


@pytest.mark.parametrize(
    "rewrite",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: text.encode("utf-16"),
        lambda text: text.replace("-----\n-----", "----------").encode(),
        lambda text: text.replace("\n", "\\n").encode(),
        lambda text: text.replace("\n", " ").encode(),
        lambda text: text.replace("-----BEGIN", "Bag Attributes: é\n  -----BEGIN").encode(),
    ],
)
def test_line_ends_encodings_and_text_around_blocks_do_not_matter(rewrite):
    plain = KEY + LEAF + CHAIN
    assert read_bundle(rewrite(plain.decode())) == read_bundle(plain)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"\x30\x82\x01", "no PEM block"),
        (b"-----BEGIN CERTIFICATE-----" * 15_000, "no PEM block"),
        (LEAF, "no private key"),
        (KEY, "no certificate"),
        (encrypted(serialization.PrivateFormat.PKCS8) + LEAF, "is encrypted"),
        (encrypted(serialization.PrivateFormat.TraditionalOpenSSL) + LEAF, "is encrypted"),
        (OTHER.private_key_pem.bytes() + LEAF, "belongs to none"),
        (OTHER.private_key_pem.bytes() + KEY + LEAF, "several private keys"),
        (KEY[:40] + KEY[60:] + LEAF, "private key is damaged"),
        (KEY + LEAF[:100] + LEAF[140:], "certificates is damaged"),
        (KEY + LEAF * 200, "more than 200"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unusable_text_is_refused_with_its_reason(data, reason):
    with pytest.raises(BundleError, match=reason):
        read_bundle(data)


EC = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256")


@needs("openssl")
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (("-newkey", "rsa:1024"), "RSA key of 1024 bits"),
        (("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:secp256k1"), "curve secp256k1"),
        (("-newkey", "ed25519"), "browsers do not accept"),
        ((*EC, "-addext", "extendedKeyUsage=clientAuth"), "not for servers"),
        (EC, "no host name in subjectAltName"),
    ],
)
def test_certificate_that_openssl_or_browsers_refuse_is_refused(options, reason):
    with pytest.raises(BundleError, match=reason):
        read_bundle(self_signed(*options))


@needs("openssl")
def test_a_certificate_that_is_signed_with_sha1_is_refused():
    with pytest.raises(BundleError, match="signed with sha1"):
        read_bundle(self_signed(*EC, "-sha1", "-addext", "subjectAltName=DNS:a.test"))


def test_a_huge_key_is_refused_before_it_is_checked():
    first, *body, last = KEY.splitlines(keepends=True)
    with pytest.raises(BundleError, match="private key is too large"):
        read_bundle(b"".join((first, *body * 100, last, LEAF)))


def test_a_chain_that_is_too_large_to_store_is_refused():
    issued = ROOT.issue_cert(*(f"{'a' * 50}{number}.test" for number in range(500)))
    with pytest.raises(BundleError, match="more than 32 KiB"):
        read_bundle(issued.private_key_and_cert_chain_pem.bytes())


def test_wildcard_covers_one_label():
    bundle = read_bundle(KEY + LEAF)
    for host in ("shop.example.com", "a.apps.example.com", "*.apps.example.com"):
        bundle.require_covers(host)
    for host in ("apps.example.com", "a.b.apps.example.com", "*.example.com"):
        with pytest.raises(BundleError, match=r"is for shop\.example\.com, "):
            bundle.require_covers(host)
