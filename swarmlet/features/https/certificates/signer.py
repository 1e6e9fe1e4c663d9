"""Provides certificates without ACME: from the cluster's CA, a secret or a wildcard."""

import math
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.control.https import certificate_upkeep as upkeep
from swarmlet.control.https import wildcards
from swarmlet.errors import SwarmletError
from swarmlet.features.https.certificates.rows import CertificateRows
from swarmlet.model.https.certificates import THE_ISSUERS, HostCertificate
from swarmlet.model.https.routes import TLS_INTERNAL, TLS_SECRET
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import SECOND, Instant, WallClock, format_time
from swarmlet.runtime.pacing import run_steps
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.security.https import host_certificates
from swarmlet.security.https.pem_bundles import BundleError, PemBundle, read_bundle
from swarmlet.state.commands import PutCertificate, PutCertificateIssuers

#: Rows in one proposal. With the largest certificates, it stays below Raft's limit of 1 MiB.
BATCH: Final = 12

#: The longest sleep in seconds while there are rows: the wall clock may jump, also back to before
#: an expiry.
CLOCK_CHECK: Final = 60.0


class CertificateSigner:
    def __init__(self, rows: CertificateRows, now: WallClock, ca_now: WallClock) -> None:
        self.changed = Wakeup()
        self._rows = rows
        self._now = now
        #: The orderer's clock. By two clocks, each could leave a due renewal to the other.
        self._ca_now = ca_now
        #: The content of each secret that was read, or why it is no certificate, by its ID.
        self._bundles: dict[str, PemBundle | str] = {}

    async def run(self) -> None:
        """Update the rows after each change and at their deadlines, until cancelled."""
        backoff = Backoff()
        while True:
            self.changed.clear()
            try:
                seconds = await self._update_all()
                backoff.reset()
            except SwarmletError:
                seconds = backoff.delay()
            await self.changed.wait_until(trio.current_time() + seconds)

    async def _update_all(self) -> float:
        """Update all certificate records, and return the seconds until the next pass."""
        view = self._rows.view
        now = self._now()
        settings = self._rows.settings
        hosts = sorted({*view.routes.hosts(), *view.certificates})
        sources = {host: settings.source_of(host, view.routes.tls_of(host)) for host in hosts}
        self._bundles = {k: v for k, v in self._bundles.items() if view.secrets.get(k)}
        due = await run_steps(
            host if self._is_due(host, sources[host], now) else None for host in hosts
        )
        if due:
            await self._create_issuers(now)
        for start in range(0, len(due), BATCH):
            commands = [await self._command(host, now) for host in due[start : start + BATCH]]
            await self._rows.proposer.propose(*commands)
        rows = self._rows.view.certificates.values()
        deadlines = (upkeep.next_change(row, now) or math.inf for row in rows)
        return min((min((at - now) / SECOND, CLOCK_CHECK) for at in deadlines), default=math.inf)

    def _is_due(self, host: str, source: str, now: Instant) -> bool:
        old = self._rows.view.certificates.get(host)
        if old is None:
            return bool(source)
        row = upkeep.with_source(old, source, now)
        if not source:
            return row != old or now >= upkeep.delete_at(row)
        if self._unread_secret(row):
            return True
        row = wildcards.with_wildcard(self._rows.view, host, row, self._ca_now())
        row = self._with_secret(host, row, now)
        return row != old or upkeep.needs_signing(row, now)

    async def _create_issuers(self, now: Instant) -> None:
        view = self._rows.view
        if view.cluster is not None and THE_ISSUERS not in view.certificate_issuers:
            issuers = host_certificates.create_issuers(view.cluster, now)
            await self._rows.proposer.propose(PutCertificateIssuers(issuers=issuers, expect=0))

    async def _command(self, host: str, now: Instant) -> PutCertificate:
        view = self._rows.view
        source = self._rows.settings.source_of(host, view.routes.tls_of(host))
        row = upkeep.with_source(view.certificates.get(host) or HostCertificate(), source, now)
        if not source and now >= upkeep.delete_at(row):
            return upkeep.put_command(view, host, None)
        row = wildcards.with_wildcard(view, host, row, self._ca_now())
        if unread := self._unread_secret(row):
            self._bundles[unread[0]] = await trio.to_thread.run_sync(_read, unread[1])
        row = self._with_secret(host, row, now)
        if upkeep.needs_signing(row, now):
            previous = row.served if row.served and row.served.source == TLS_INTERNAL else None
            sign = partial(
                host_certificates.sign_host, self._rows.issuers.root, host, now, previous
            )
            signed = upkeep.with_renewal_time(await trio.to_thread.run_sync(sign), now)
            row = self._with_secret(host, upkeep.serving(row, signed), now)
        return upkeep.put_command(self._rows.view, host, row)

    def _secret_id(self, row: HostCertificate) -> str:
        name = row.source.removeprefix(TLS_SECRET)
        return (name != row.source and self._rows.view.secrets.names.owner(name)) or ""

    def _unread_secret(self, row: HostCertificate) -> tuple[str, bytes] | None:
        """The ID and data of the secret that a certificate record needs, unless already parsed."""
        secret = self._rows.view.secrets.get(self._secret_id(row))
        if secret is None or secret.id in self._bundles or not upkeep.needs_secret(row, secret.id):
            return None
        return secret.id, secret.data

    def _with_secret(self, host: str, row: HostCertificate, now: Instant) -> HostCertificate:
        """A host's record, updated with the certificate in its secret and with any warning."""
        secret_id = self._secret_id(row)
        if upkeep.needs_secret(row, secret_id):
            bundle = self._bundles.get(secret_id, "it does not exist")
            try:
                if isinstance(bundle, str):
                    raise BundleError(bundle)  # noqa: TRY301 - handled like a wrong name
                bundle.require_covers(host)
                certificate = host_certificates.describe(row.source, bundle.key, bundle.chain)
                if row.served and certificate.not_after <= now < row.served.not_after:
                    expiry = format_time(certificate.not_after)  # as after a rollback
                    raise BundleError(f"its certificate expired at {expiry}")  # noqa: TRY301
            except BundleError as error:
                name = row.source.removeprefix(TLS_SECRET)
                return replace(row, warning=f"secret {name} cannot be used: {error}")
            row = upkeep.serving(row, replace(certificate, secret_id=secret_id))
        is_expired = row.served is not None and now >= row.served.not_after
        return replace(row, warning=upkeep.expiry_warning(row, now), is_expired=is_expired)


def _read(data: bytes) -> PemBundle | str:
    try:
        return read_bundle(data)
    except BundleError as error:
        return str(error)
