"""Checks that lego works with a DNS provider's settings, without ordering a certificate.

lego's help lists providers that its build lacks, and Debian's build has no version. So lego is run
against a CA on loopback that has only a directory. It asks for more once its provider is set up.
"""

import ipaddress
import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.https.certificates import lego
from swarmlet.features.https.certificates.lego import DnsProvider
from swarmlet.features.https.certificates.lego_programs import LegoProgram, lego_programs
from swarmlet.model.https.acme_settings import AcmeSettings, DnsDomain, LegoVerdict, dns_variables
from swarmlet.model.https.certificates import DAY, Confidential
from swarmlet.model.objects import Node
from swarmlet.model.specs import Role
from swarmlet.rpc.nodes import NodeMethod, failure_reason, for_each_node
from swarmlet.runtime.clock import Instant, Nanos
from swarmlet.security import ca, tls
from swarmlet.state.store import StoreView

#: Seconds for the check of a new setting, which may pull the image, and for doctor's check.
SETTING_TIMEOUT: Final = 240.0
DOCTOR_TIMEOUT: Final = 40.0

_LOOPBACK: Final = "127.0.0.1"
_HOST: Final = "check.invalid"


class CheckLego(Confidential, frozen=True, kw_only=True):
    provider: DnsProvider
    #: The cluster's setting, or "".
    image: str


CHECK: Final = NodeMethod[CheckLego, LegoVerdict]("check-lego", CheckLego, LegoVerdict)


class LegoChecker(NodePart):
    """Checks this manager's lego, and asks the others: each may become the leader."""

    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        context.nodes.handle(CHECK, self._check)

    async def _check(self, request: CheckLego, _caller: str = "") -> LegoVerdict:
        programs = lego_programs(self._context, request.image)
        return await check(programs, request.provider, self._context.now())

    async def ask_managers(self, view: StoreView, request: CheckLego) -> dict[str, LegoVerdict]:
        """Have each manager test its lego, and return the results by the manager's name."""
        verdicts = {}

        async def ask(node: Node) -> None:
            try:
                with trio.fail_after(SETTING_TIMEOUT):
                    verdict = await self._context.nodes.call(node.id, CHECK, request)
            except (SwarmletError, trio.TooSlowError) as error:
                verdict = LegoVerdict(unchecked=failure_reason(error))
            verdicts[node.display_name] = verdict

        await for_each_node([node for node in view.nodes() if node.spec.role is Role.MANAGER], ask)
        return verdicts

    async def own_verdicts(self) -> dict[str, LegoVerdict]:
        """Test this manager's lego for each domain with a DNS challenge. Empty on a worker."""
        if (manager := self._context.manager()) is None:
            return {}
        settings = AcmeSettings.of(manager.replica.view.cluster_labels, "")
        too_slow = LegoVerdict(unchecked=f"no result within {DOCTOR_TIMEOUT:.0f} s")
        verdicts = {entry.domain: too_slow for entry in settings.dns}
        with trio.move_on_after(DOCTOR_TIMEOUT):
            for entry in settings.dns:
                try:
                    request = check_request(manager.replica.view, entry, settings.lego_image)
                except ValueError as error:
                    verdicts[entry.domain] = LegoVerdict(problem=str(error))
                else:
                    verdicts[entry.domain] = await self._check(request)
        return verdicts


def check_request(view: StoreView, entry: DnsDomain, image: str) -> CheckLego:
    """The request that checks one domain. Raises ValueError if its secret cannot be used."""
    variables = dns_variables(entry.secret, view.secrets.by_name(entry.secret))
    return CheckLego(provider=DnsProvider(entry.provider, variables), image=image)


async def check(
    programs: Sequence[LegoProgram], provider: DnsProvider, now: Instant
) -> LegoVerdict:
    """Find which lego program would order certificates from this provider, or why none can."""
    if provider.code == "hetzner" and lego.HETZNER_OLD_KEY in provider.environ:
        return LegoVerdict(
            problem=f"{lego.HETZNER_OLD_KEY} is for the DNS API that Hetzner has retired",
            advice=f"use a secret with {lego.HETZNER_TOKEN}, a token from the Hetzner Console",
        )
    server = _DirectoryServer(now)
    async with trio.open_nursery() as nursery:
        await server.start(nursery)
        verdict = await _try_with(server, programs, provider)
        nursery.cancel_scope.cancel()
    return verdict


async def _try_with(
    server: "_DirectoryServer", programs: Sequence[LegoProgram], provider: DnsProvider
) -> LegoVerdict:
    files = lego.request_files(_HOST, ca.new_key().decode(), server.root.cert)
    try:
        result = await lego.run(programs, f"{server.url}/directory", provider, files)
    except lego.NoFitLego as error:
        return LegoVerdict(problem=error.reasons, advice=error.advice)
    if server.is_asked_for_nonce:
        return LegoVerdict(image=result.image, passed_over=result.passed_over)
    if not result.last_words:
        return LegoVerdict(unchecked="lego ended without a message")
    return LegoVerdict(problem=f"lego failed: {result.last_words}")


class _DirectoryServer:
    """A CA that answers each request with its directory. Recent versions of lego require TLS."""

    def __init__(self, now: Instant) -> None:
        self.url = ""
        self.is_asked_for_nonce = False
        self.root = ca.create_root(now)
        key = ca.new_key()
        profile = ca.CertificateProfile(
            "swarmlet",
            "",
            _LOOPBACK,
            names=(x509.IPAddress(ipaddress.ip_address(_LOOPBACK)),),
            uses=(ExtendedKeyUsageOID.SERVER_AUTH,),
        )
        chain = ca.sign(self.root, ca.signing_request(key), profile, now=now, lifetime=Nanos(DAY))
        self._tls = tls.browser_context(key, chain)

    async def start(self, nursery: trio.Nursery) -> None:
        listeners = await trio.open_tcp_listeners(0, host=_LOOPBACK)
        self.url = f"https://{_LOOPBACK}:{listeners[0].socket.getsockname()[1]}"
        await nursery.start(trio.serve_listeners, self._answer, listeners)

    async def _answer(self, socket: trio.SocketStream) -> None:
        steps = ("newNonce", "newAccount", "newOrder")
        body = json.dumps({step: f"{self.url}/{step}" for step in steps})
        head = f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        stream = trio.SSLStream(socket, self._tls, server_side=True)
        with suppress(trio.BrokenResourceError):
            if (await stream.receive_some()).startswith(b"HEAD /newNonce "):
                self.is_asked_for_nonce = True
                body = ""
            await stream.send_all((head + body).encode())
