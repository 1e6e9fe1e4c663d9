"""The certificates of the routes' host names, as the cluster stores them.

These values hold private keys. The API shows only :mod:`swarmlet.control.https.certificate_status`.
"""

from typing import Final

import msgspec

from swarmlet.model.objects import RootCa
from swarmlet.runtime.clock import SECOND, Instant

MINUTE: Final = 60 * SECOND
HOUR: Final = 60 * MINUTE
DAY: Final = 24 * HOUR

#: The only key of the table of issuers.
THE_ISSUERS: Final = "cluster"


def is_acme(source: str) -> bool:
    """Whether the source of a certificate is the URL of an ACME directory."""
    return source.startswith("https://")


class Confidential(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A value with a private key, which must not reach a log through its ``repr``."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"


class IssuedCertificate(Confidential, frozen=True, kw_only=True, gc=False):
    """A private key and its chain, as PEM, with the facts of the chain's first certificate.

    ``source`` is ``internal``, the URL of an ACME directory, or ``secret:NAME``.
    """

    source: str
    key: str
    chain: str
    #: The name of the CA, as the certificate states it.
    issuer: str = ""
    #: The SHA-256 digest of the certificate, in hexadecimal.
    fingerprint: str = ""
    not_before: Instant = Instant(0)
    not_after: Instant = Instant(0)
    #: When to replace the certificate; 0 for one from a secret.
    renew_at: Instant = Instant(0)
    #: When to request the ACME CA's renewal window (ARI) again.
    check_at: Instant = Instant(0)
    secret_id: str = ""
    #: Whether it was ordered for the wildcard above the name that has it.
    is_copy: bool = False


class AcmeOrder(Confidential, frozen=True, kw_only=True, gc=False):
    """An order in progress. It is stored before the CA gets it; ``url`` is "" until the reply."""

    directory: str
    key: str
    url: str = ""


class OrderFailure(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The last failed attempt to get a certificate from ``directory``, and the back-off."""

    directory: str
    message: str
    at: Instant
    retry_at: Instant
    #: Attempts in a row that the CA refused, and attempts since then without a verdict of the CA.
    refusals: int = 0
    outages: int = 0
    #: The end of the CA's rate limit, which nothing shortens.
    limited_until: Instant = Instant(0)
    #: Why the leader's own request did not reach a proxy under the name; "" if it did.
    misdirected: str = ""
    #: A digest of the ACME settings. Other settings end the back-off.
    settings: str = ""


class HostCertificate(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """All that the cluster stores for one host name. ``version`` is the index of its last write."""

    version: int = 0
    #: The source that the name's routes and the cluster's settings select; "" without a route.
    source: str = ""
    #: The certificate that the proxies serve. It has another source until the new one exists.
    served: IssuedCertificate | None = None
    #: The last ACME certificate, while another one is served. It saves an order on a way back.
    spare: IssuedCertificate | None = None
    order: AcmeOrder | None = None
    failure: OrderFailure | None = None
    #: Why a secret cannot be used, or that the served certificate expires.
    warning: str = ""
    #: Whether the leader has found the served certificate expired.
    is_expired: bool = False
    unused_since: Instant = Instant(0)


class CertificateIssuers(Confidential, frozen=True, kw_only=True, gc=False):
    """The cluster's own CA for routes, and its ACME account with the limits of its orders."""

    version: int = 0
    root: RootCa
    account_key: str
    #: The account key's thumbprint (RFC 7638), with which the proxies answer challenges.
    thumbprint: str
    #: The directory to which the times below apply.
    directory: str = ""
    #: When the budget of orders is full again.
    budget_full_at: Instant = Instant(0)
    #: The end of a rate limit that concerns all names, and the CA's message.
    paused_until: Instant = Instant(0)
    pause_reason: str = ""
