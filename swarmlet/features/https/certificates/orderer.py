"""Orders and renews certificates at the ACME CA, on the leader.

Each step is committed before the next one, so a successor continues where this leader stopped:
first the key, then the order's URL, and only then the challenge and the finalization.
An order by the DNS challenge is one run of lego after the key's commit, which a successor repeats.
"""

import errno
import hashlib
import ipaddress
import math
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

import trio
from msgspec.structs import replace

from swarmlet.control.https import certificate_orders as orders
from swarmlet.control.https import wildcards
from swarmlet.control.https.certificate_orders import AcmeAction, AcmeProblem, AcmeStep
from swarmlet.errors import RestartNeeded, SwarmletError, first_of
from swarmlet.features import http_client
from swarmlet.features.https.certificates import lego
from swarmlet.features.https.certificates.acme_types import AcmeAccount, AcmeFailed
from swarmlet.features.https.certificates.lego_programs import LegoProgram
from swarmlet.features.https.certificates.rows import CertificateRows
from swarmlet.features.https.status.node import resolve_all
from swarmlet.model.https.acme_settings import DNS, AcmeSettings, DnsDomain, dns_variables
from swarmlet.model.https.certificates import (
    MINUTE,
    AcmeOrder,
    HostCertificate,
    OrderFailure,
    is_acme,
)
from swarmlet.model.https.names import is_wildcard_host
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.runtime import durable, log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import SECOND, Instant, WallClock
from swarmlet.runtime.lazy import LazyModule
from swarmlet.runtime.plain_text import file_text
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.security import ca
from swarmlet.security.https import host_certificates
from swarmlet.security.https.pem_bundles import BundleError, read_bundle

if TYPE_CHECKING:
    from swarmlet.features.https.certificates import acme_client
    from swarmlet.features.https.certificates.acme_client import AcmeSession
else:
    acme_client = LazyModule("swarmlet.features.https.certificates.acme_client")


_T = TypeVar("_T")

#: Names for which the leader works with the CA at the same time, and names that it checks.
PARALLEL_ORDERS: Final = 4
PARALLEL_CHECKS: Final = 8

#: In seconds: the timeout of one step of the client, and how long one attempt polls its order.
STEP_TIMEOUT: Final = 90.0
POLL_FOR: Final = 120.0
#: The longest that an unfinished order waits by the CA's hint. Some CAs always suggest a day.
MAX_POLL_HINT: Final = 10 * MINUTE
#: Seconds for the previous leader's request for an order to arrive, before a successor searches it.
PREDECESSOR_GRACE = 3.0
#: The shortest and the longest time in seconds between two checks of a misdirected name.
CHECK_PAUSES = (10.0, 300.0)
#: Seconds after which the CA's clock is read again, and the longest sleep before a deadline.
CLOCK_AGE: Final = 6 * 3600.0
CLOCK_CHECK: Final = 60.0
#: Seconds between checks whether the proxies answer a name's challenges.
PROXY_CHECK: Final = 5.0
#: Seconds for which a failed attempt keeps its place, so that many names do not flood a failing CA.
FAILURE_PAUSE: Final = 1.0


def open_session(account: AcmeAccount) -> "AcmeSession":
    """Create a session with the CA. It blocks while it imports the ACME library."""
    return acme_client.AcmeSession(account)


class CertificateOrderer:
    """Works on the names whose source is an ACME directory.

    ``is_answered`` tells whether the proxies answer the challenges of a name.
    """

    def __init__(
        self,
        rows: CertificateRows,
        now: WallClock,
        is_answered: Callable[[str], bool],
        ca_file: Path,
        lego_programs: Callable[[str], Sequence[LegoProgram]],
    ) -> None:
        self.changed = Wakeup()
        self._rows = rows
        self._local_now = now
        self._is_answered = is_answered
        self._ca_file = ca_file
        self._lego_programs = lego_programs
        self._ca_bundle = ""
        self._working: set[str] = set()
        self._checking: set[str] = set()
        self._check_at: dict[str, float] = {}
        #: The keys of the orders that this leader began and did not send yet.
        self._unsent: set[str] = set()
        self._write_lock = trio.Lock()
        #: The name that has its turn with lego. Some providers lose records of parallel changes.
        self._dns_host = ""
        #: The run of lego, which ends when its settings or its order change.
        self._dns_run: tuple[AcmeSettings, AcmeOrder, trio.CancelScope] | None = None
        #: The CA's time and the monotonic time at which it was read; when to read it again.
        self._ca_time: tuple[Instant, float] | None = None
        self._read_clock_at = -math.inf

    def now(self) -> Instant:
        """The time by this node's clock, or by the CA's if they differ by more than a minute."""
        local = self._local_now()
        if self._ca_time is None:
            return local
        remote = self._ca_time[0] + int((trio.current_time() - self._ca_time[1]) * SECOND)
        return local if abs(remote - local) <= MINUTE else Instant(remote)

    async def run(self) -> None:
        """Start the work that is due after each change and at its time, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self.changed.clear()
                run = self._dns_run
                if run and run[:2] != self._dns_job():
                    run[2].cancel()
                seconds = self._start_due(nursery)
                await self.changed.wait_until(trio.current_time() + seconds)

    def _start_due(self, nursery: trio.Nursery) -> float:
        """Start the most urgent due orders and checks; return the seconds until the next pass."""
        directory = self._rows.settings.directory
        digest = self._settings_digest()
        now = self.now()
        rows = {
            host: row
            for host, row in self._rows.view.certificates.items()
            if row.source == directory and is_acme(directory)
        }
        self._check_at = {host: at for host, at in self._check_at.items() if host in rows}
        if not rows:
            return math.inf
        if trio.current_time() >= self._read_clock_at:
            self._read_clock_at = trio.current_time() + CLOCK_AGE
            nursery.start_soon(self._read_clock)

        seconds = CLOCK_CHECK
        due: list[tuple[AcmeAction, int, str]] = []
        for host, row in rows.items():
            if host in self._working or wildcards.relied_on(self._rows.view, host, row, now):
                continue
            step = orders.next_step(row, self._rows.issuers, digest, now)
            if step.at > now:
                seconds = min(seconds, (step.at - now) / SECOND, self._start_check(nursery, host))
            else:
                # The latest failure goes last, or names that keep failing could take all turns.
                failed_at = row.failure.at if row.failure else 0
                due.append((step.action, failed_at, host))

        # Wildcards go first, because they may save the orders of the names below them.
        due.sort(key=lambda entry: (not is_wildcard_host(entry[2]), entry))
        for action, _, host in due:
            if len(self._working) >= PARALLEL_ORDERS:
                break
            # An order whose challenge nobody answers would fail, and count against the CA's limits.
            needs_challenge = action is not AcmeAction.CHECK_WINDOW
            if not needs_challenge or self._take_turn(host):
                self._working.add(host)
                nursery.start_soon(self._work, host)
            else:
                seconds = min(seconds, PROXY_CHECK)
        return seconds

    def _take_turn(self, host: str) -> bool:
        """Whether a host's challenge can be answered now. Claims the single slot for a DNS one."""
        if not self._rows.settings.dns_of(host):
            return self._is_answered(host)
        self._dns_host = self._dns_host or host
        return self._dns_host == host

    def _dns_job(self) -> tuple[AcmeSettings, AcmeOrder | None]:
        return self._rows.settings, self._order_of(self._dns_host)

    def _settings_digest(self) -> str:
        settings = self._rows.settings
        binding = self._rows.view.secrets.names.owner(settings.eab_secret)
        return hashlib.sha256(repr((*settings, binding)).encode()).hexdigest()[:16]

    def _due_step(self, host: str, directory: str) -> AcmeStep | None:
        row = self._rows.view.certificates.get(host)
        now = self.now()
        if row is None or row.source != directory:
            return None
        if wildcards.relied_on(self._rows.view, host, row, now):
            return None
        step = orders.next_step(row, self._rows.issuers, self._settings_digest(), now)
        return step if step.at <= now else None

    # --- one name -------------------------------------------------------------------------------

    async def _work(self, host: str) -> None:
        settings = self._rows.settings
        digest = self._settings_digest()
        try:
            try:
                await self._attempt(host, settings)
            except AcmeFailed as error:
                await self._record_failure(host, error.problem, settings.directory, digest)
                await trio.sleep(FAILURE_PAUSE)
        except SwarmletError as error:
            log.warning("certificate-not-stored", host=host, reason=error.message)
            await trio.sleep(FAILURE_PAUSE)
        finally:
            self._working.discard(host)
            if self._dns_host == host:
                self._dns_host = ""
                self._dns_run = None
            self.changed.set()

    async def _attempt(self, host: str, settings: AcmeSettings) -> None:
        step = self._due_step(host, settings.directory)
        if step is not None and step.action is AcmeAction.CHECK_WINDOW:
            await self._check_window(host, settings)
            return
        session = await self._connect(settings)  # it may correct the clock, and so what is due
        if self._due_step(host, settings.directory) is None:
            return
        await _call(session.log_in)
        if not await self._begin_order(host, settings.directory):
            return
        if dns := settings.dns_of(host):
            await self._order_by_dns(host, settings, dns)
        elif order := await self._place_order(session, host):
            await self._finish_order(session, host, order)

    async def _order_by_dns(self, host: str, settings: AcmeSettings, dns: DnsDomain) -> None:
        account = self._account(settings)
        try:
            variables = dns_variables(dns.secret, self._rows.view.secrets.by_name(dns.secret))
        except ValueError as error:
            raise AcmeFailed(AcmeProblem(f"{DNS.flag}: {error}")) from None
        await self._rows.proposer.barrier()  # a leader that was replaced stops here
        present, order = self._dns_job()
        if order is None or (present, self._dns_host) != (settings, host):
            return
        self._unsent.discard(order.key)
        with trio.CancelScope() as scope:
            self._dns_run = settings, order, scope
            log.info("certificate-ordered", host=host, provider=dns.provider)
            programs = self._lego_programs(settings.lego_image)
            provider = lego.DnsProvider(dns.provider, variables)
            chain = await lego.order(programs, account, host, order.key, provider)
        if not scope.cancelled_caught:
            await self._store(host, order, chain)

    async def _begin_order(self, host: str, directory: str) -> bool:
        """Store the key of a new order, if one is due. Returns whether the name has an order."""
        async with self._write_lock:  # so that each order sees the budget that the last one left
            step = self._due_step(host, directory)
            if step is None or step.action in {AcmeAction.CONTINUE, AcmeAction.CHECK_WINDOW}:
                return step is not None and step.action is AcmeAction.CONTINUE
            order = AcmeOrder(directory=directory, key=ca.new_key().decode())
            self._unsent.add(order.key)
            await self._rows.change_issuers(
                lambda old: orders.spend_budget(old, directory, self.now())
            )
            await self._rows.change(host, lambda row: replace(row, order=order))
        return True

    async def _place_order(self, session: "AcmeSession", host: str) -> AcmeOrder | None:
        """Place a host's order unless the CA has it, and store its URL. None if it has changed."""
        begun = self._order_of(host)
        if begun is None or begun.url:
            return begun
        url = ""
        if begun.key in self._unsent:
            self._unsent.remove(begun.key)
        else:
            await trio.sleep(PREDECESSOR_GRACE)
            url = await _call(partial(session.find_order, host))
        if not url:
            await self._rows.proposer.barrier()  # a leader that was replaced stops here
            if self._order_of(host) != begun:
                return None
            url = await self._new_order(session, host, begun)
        placed = replace(begun, url=url)
        await self._change_order(host, begun, lambda row: replace(row, order=placed))
        return placed if self._order_of(host) == placed else None

    async def _new_order(self, session: "AcmeSession", host: str, order: AcmeOrder) -> str:
        served = self._rows.view.certificates[host].served
        replaces = served.chain if served and served.source == order.directory else ""
        try:
            url = await _call(partial(session.new_order, host, replaces))
        except AcmeFailed as error:
            problem = error.problem
            if problem.is_refusal or problem.is_rate_limit:  # so the CA has made no order
                await self._change_order(host, order, lambda row: replace(row, order=None))
            raise
        log.info("certificate-ordered", host=host, order=url)
        return url

    async def _finish_order(self, session: "AcmeSession", host: str, order: AcmeOrder) -> None:
        advance = partial(session.advance, order.url, host, order.key)
        backoff = Backoff(0.1, 5.0)
        deadline = trio.current_time() + POLL_FOR
        while not (remote := await _call(advance)).chain:
            pause = max(backoff.delay(), remote.retry_after / SECOND)
            if trio.current_time() + pause > deadline:
                message = f"the CA has not finished the order of {host} yet"
                message += remote.error and f", and says: {remote.error}"
                hint = min(remote.retry_after, MAX_POLL_HINT)
                raise AcmeFailed(AcmeProblem(message, retry_after=hint))
            await trio.sleep(pause)
        await self._store(host, order, remote.chain)

    async def _store(self, host: str, order: AcmeOrder, chain: str) -> None:
        try:
            if re.search(r"-----BEGIN(?! CERTIFICATE-)", chain):
                raise BundleError("it holds more than certificates")  # noqa: TRY301
            bundle = read_bundle((order.key + chain).encode())
            bundle.require_covers(host)
        except BundleError as error:
            message = f"the CA's reply cannot be used: {error}"
            raise AcmeFailed(AcmeProblem(message, is_refusal=True)) from error
        certificate = host_certificates.describe(order.directory, bundle.key, bundle.chain)
        await self._change_order(
            host, order, lambda row: orders.issued(row, certificate, self.now())
        )
        log.info("certificate-issued", host=host, issuer=certificate.issuer)

    def _order_of(self, host: str) -> AcmeOrder | None:
        row = self._rows.view.certificates.get(host)
        return row.order if row else None

    async def _change_order(
        self, host: str, order: AcmeOrder, edit: Callable[[HostCertificate], HostCertificate]
    ) -> None:
        """Apply ``edit`` to a host's record, unless another leader has changed its order."""
        await self._rows.change(host, lambda row: edit(row) if row.order == order else row)

    async def _record_failure(
        self, host: str, problem: AcmeProblem, directory: str, digest: str
    ) -> None:
        log.warning("certificate-order-failed", host=host, reason=problem.message)
        if orders.concerns_all_names(problem, host):
            async with self._write_lock:
                await self._rows.change_issuers(
                    lambda old: orders.paused(old, directory, problem, self.now())
                )
        misdirected = ""
        if problem.ends_order:
            misdirected = await misdirection(host, self._rows.issuers.thumbprint)
            self._check_at[host] = trio.current_time() + CHECK_PAUSES[0]
        now = self.now()
        attempt = OrderFailure(
            directory=directory,
            message="",
            at=now,
            retry_at=now,
            misdirected=misdirected,
            settings=digest,
        )
        await self._rows.change(host, lambda row: orders.failed(row, problem, attempt))

    async def _check_window(self, host: str, settings: AcmeSettings) -> None:
        served = self._rows.view.certificates[host].served
        assert served is not None
        suggested = None
        retry_after = 0
        with suppress(AcmeFailed):  # the certificate keeps its renewal time
            session = await self._connect(settings)
            suggested, retry_after = await _call(partial(session.renewal_window, served.chain))

        def edit(row: HostCertificate) -> HostCertificate:
            is_same = row.served == served
            return orders.with_window(row, suggested, retry_after, self.now()) if is_same else row

        await self._rows.change(host, edit)

    # --- the CA's session and clock -------------------------------------------------------------

    async def _connect(self, settings: AcmeSettings) -> "AcmeSession":
        async with self._write_lock:
            if settings.ca_bundle not in {"", self._ca_bundle}:
                data = settings.ca_bundle.encode()
                await trio.to_thread.run_sync(durable.save_private_file, self._ca_file, data)
                self._ca_bundle = settings.ca_bundle
        session = await _call(partial(open_session, self._account(settings)))
        if ca_time := await _call(session.read_directory):
            self._ca_time = ca_time, trio.current_time()
        return session

    def _account(self, settings: AcmeSettings) -> AcmeAccount:
        return AcmeAccount(
            settings.directory,
            self._rows.issuers.account_key,
            settings.email,
            str(self._ca_file) if settings.ca_bundle else "",
            self._binding(settings.eab_secret),
        )

    def _binding(self, name: str) -> tuple[str, str] | None:
        if not name:
            return None
        secret = self._rows.view.secrets.by_name(name)
        text = file_text(secret.data) if secret else ""
        if match := re.fullmatch(r"\s*(\S+):([A-Za-z0-9_-]+)=*\s*", text):
            return match[1], match[2]
        reason = "must hold KEY_ID:HMAC_KEY" if secret else "does not exist"
        raise AcmeFailed(AcmeProblem(f"secret {name} of --acme-eab-secret {reason}"))

    async def _read_clock(self) -> None:
        """Read the CA's clock, without which a leader whose clock is behind would never renew."""
        if orders.paused_until(self._rows.issuers, self.now()) <= self.now():
            try:
                await self._connect(self._rows.settings)
            except (AcmeFailed, SwarmletError):
                return
            self.changed.set()

    # --- names that do not reach the cluster ----------------------------------------------------

    def _start_check(self, nursery: trio.Nursery, host: str) -> float:
        """Recheck, if due, a host that pointed away from the proxies; return seconds until due."""
        failure = self._rows.view.certificates[host].failure
        if failure is None or not failure.misdirected or host in self._checking:
            return math.inf
        if (seconds := self._check_at.get(host, -math.inf) - trio.current_time()) > 0:
            return seconds
        if len(self._checking) < PARALLEL_CHECKS:
            self._checking.add(host)
            nursery.start_soon(self._check_name, host, (self.now() - failure.at) / SECOND)
        return math.inf

    async def _check_name(self, host: str, age: float) -> None:
        try:
            if not await misdirection(host, self._rows.issuers.thumbprint):
                await self._rows.change(host, orders.redirected)
        except SwarmletError as error:
            log.warning("certificate-not-stored", host=host, reason=error.message)
        finally:
            shortest, longest = CHECK_PAUSES
            self._check_at[host] = trio.current_time() + min(max(age / 30, shortest), longest)
            self._checking.discard(host)
            self.changed.set()


async def _call(step: Callable[[], _T]) -> _T:
    """Run a blocking step of the client in a thread, with a timeout. Raises AcmeFailed."""
    with trio.move_on_after(STEP_TIMEOUT):
        try:
            return await trio.to_thread.run_sync(step, abandon_on_cancel=True)
        except AcmeFailed:
            raise
        except RestartNeeded as error:
            raise AcmeFailed(AcmeProblem(f"the leader's {error.message}")) from error
        except Exception as error:  # no reply of a CA may end the daemon
            log.exception("acme-client-failed")
            message = f"the ACME client failed with {type(error).__name__}; see the leader's log"
            raise AcmeFailed(AcmeProblem(message)) from error
    raise AcmeFailed(AcmeProblem(f"the CA did not answer within {STEP_TIMEOUT:.0f} s"))


# --- name check -----------------------------------------------------------------------------------


HTTP_PORT = 80
#: Seconds for the request to one address.
TIMEOUT: Final = 3.0

_MAX_ADDRESSES: Final = 8
_MAX_REPLY: Final = 16 * 1024
_TOKEN: Final = "swarmlet-checks-where-this-name-points"  # noqa: S105 - no password


async def misdirection(host: str, thumbprint: str) -> str:
    """Why a challenge for ``host`` would not reach a proxy, seen from this node; else ""."""
    found = await resolve_all([f"{host}."], trio.CapacityLimiter(1))
    if not (addresses := found.get(f"{host}.", ())[:_MAX_ADDRESSES]):
        return f"the leader finds no address for {host}"
    problems: dict[str, str] = {}

    async def check(address: str) -> None:
        problems[address] = await _request_challenge(address, host, thumbprint)

    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(check, address)
    failed = (address for address in addresses if problems[address])
    return next((f"{host} points to {address}, {problems[address]}" for address in failed), "")


async def _request_challenge(address: str, host: str, thumbprint: str) -> str:
    if ipaddress.ip_address(address).is_link_local:  # such as a cloud's metadata service
        return "which no CA can reach"
    server = f"[{address}]" if ":" in address else address
    url = f"http://{server}:{HTTP_PORT}/.well-known/acme-challenge/{_TOKEN}"
    reply = None
    with trio.move_on_after(TIMEOUT):
        try:
            async with http_client.request("GET", url, peer=host, headers={"Host": host}) as reply:
                await reply.read_body(_MAX_REPLY)
        except ConnectionLost as error:
            if ":" in address and _has_no_route(error):
                return ""  # this node has no IPv6, so it cannot judge the address
    if reply is None:
        return "where port 80 does not answer the leader"
    if reply.headers.get("location", "").startswith((f"https://{host}/", f"https://{host}:443/")):
        return (
            "which redirects the CA to HTTPS; a CDN that verifies the cluster's certificate lets "
            f'no first order through, so use {DNS.flag} ("Behind a CDN" in docs/https.md)'
        )
    return "" if f"{_TOKEN}.{thumbprint}".encode() in reply.body else "where another server answers"


def _has_no_route(error: ConnectionLost) -> bool:
    attempts = error.__cause__ and error.__cause__.__cause__  # trio's error has one per address
    reason = first_of(attempts, OSError) if isinstance(attempts, ExceptionGroup) else None
    return reason is not None and reason.errno == errno.ENETUNREACH
