"""The requests to an ACME CA (RFC 8555), through the ``acme`` library. They block.

Only a thread imports this module, when the cluster first needs the CA. The library signs requests
and keeps nonces. Its own flow of an order cannot be continued by another process, so each step of
an order is one method here.
"""

import datetime as dt
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Final, TypeVar

import msgspec
import requests
from acme import challenges, client, errors, messages
from josepy.errors import Error as JoseError
from josepy.interfaces import JSONDeSerializable
from josepy.json_util import field
from josepy.jwa import ES256
from josepy.jwk import JWKEC
from requests.adapters import HTTPAdapter, Retry  # type: ignore[attr-defined]

from swarmlet import __version__
from swarmlet.control.https.certificate_orders import AcmeProblem
from swarmlet.features.https.certificates.acme_types import AcmeAccount, AcmeFailed, RemoteOrder
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.security.https.host_certificates import acme_request, renewal_id

_T = TypeVar("_T")

#: Seconds for a connection, and for each read.
TIMEOUT: Final = 15

_NONCE_TRIES: Final = 5
#: How a request for a renewal window is repeated after a timeout or a 5xx (RFC 9773, 4.3.3).
_WINDOW_RETRIES: Final = Retry(
    total=2,
    connect=0,
    status_forcelist=range(500, 600),
    backoff_factor=0.5,
    respect_retry_after_header=False,
)
#: The pages of an account's orders that are read, and how many of the last orders are fetched.
_ORDER_PAGES: Final = 200
_RECENT_ORDERS: Final = 30


class _Problem(msgspec.Struct):
    type: str = ""
    detail: str = ""
    #: The page for the user, as when the terms of service have changed.
    instance: str = ""
    subproblems: list["_Problem"] = []

    @property
    def code(self) -> str:
        return self.type.rpartition(":")[2]

    def __str__(self) -> str:
        details = dict.fromkeys(problem.detail for problem in (self, *self.subproblems))
        page = self.instance and f"see {self.instance}"
        return f"{'; '.join(filter(None, (*details, page)))} ({self.code or 'no type'})"


class _Challenge(msgspec.Struct):
    type: str
    url: str
    status: str = "pending"
    error: _Problem | None = None


class _Authorization(msgspec.Struct):
    status: str
    challenges: list[_Challenge] = []


class _Order(msgspec.Struct):
    status: str
    identifiers: list[dict[str, str]] = []
    authorizations: list[str] = []
    finalize: str = ""
    certificate: str = ""
    error: _Problem | None = None


class _Account(msgspec.Struct):
    contact: list[str] | None = None
    orders: str = ""


class _OrderList(msgspec.Struct):
    orders: list[str] | None = None


class _Renewal(messages.NewOrder):
    replaces: str = field("replaces")


class _Network(client.ClientNetwork):
    """Saves the last response, which the library's errors lack, and an error reply's nonce."""

    response: requests.Response | None = None

    def keep(self, response: requests.Response, **_options: object) -> None:
        self.response = response
        if not response.ok:
            self._add_nonce(response)

    def _add_nonce(self, response: requests.Response) -> None:
        with suppress(errors.NonceError):  # without a nonce, the next request fetches one
            super()._add_nonce(response)


class AcmeSession:
    """A connection to a CA, for one thread at a time. Its methods raise :class:`AcmeFailed`."""

    def __init__(self, account: AcmeAccount) -> None:
        self._account = account
        self._key = JWKEC.load(account.key.encode())
        verify: Any = account.ca_file or True  # the library passes it on to ``requests``
        self._network = _Network(
            self._key,
            alg=ES256,
            verify_ssl=verify,
            user_agent=f"swarmlet/{__version__} {requests.utils.default_user_agent()}",
            timeout=TIMEOUT,
        )
        self._network.session.hooks["response"].append(self._network.keep)
        self._network.session.headers["Accept-Language"] = "en"
        self._directory = messages.Directory({})
        self._orders_url = self._windows_url = ""

    def read_directory(self) -> Instant | None:
        """Read the CA's directory. Returns the time of the CA's clock, if the reply has it."""
        with self._errors():
            response = self._network.get(self._account.directory)
            self._directory = messages.Directory.from_json(response.json())
            if "newOrder" not in response.json():
                raise ValueError("it is no ACME directory")
            self._windows_url = response.json().get("renewalInfo", "")
        return _http_time(response.headers.get("Date", ""))

    def log_in(self) -> None:
        """Find or create the account, and bring its contact address up to date."""
        account = self._account
        binding = None
        with self._errors():
            if account.binding is not None:
                binding = messages.ExternalAccountBinding.from_data(
                    self._key.public_key(), *account.binding, self._directory
                )
            request = messages.NewRegistration.from_data(
                email=account.email or None,
                terms_of_service_agreed=True,
                external_account_binding=binding,
            )
            response = self._post(self._directory["newAccount"], request)
            url = response.headers["Location"]
            stored = _decode(response, _Account)
            self._network.account = messages.RegistrationResource(
                uri=url, body=messages.Registration()
            )
            self._orders_url = stored.orders
            is_new = response.status_code == HTTPStatus.CREATED
            if not is_new and tuple(stored.contact or ()) != request.contact:
                with suppress(messages.Error):  # a refused address must not stop renewals
                    self._post(url, messages.UpdateRegistration(contact=request.contact))

    def find_order(self, host: str) -> str:
        """The URL of the account's open order for a name; "" for none, or if the CA has no list."""
        urls: list[str] = []
        page = self._orders_url
        with self._errors():
            with suppress(messages.Error, errors.ClientError, msgspec.DecodeError):
                for _ in range(_ORDER_PAGES):
                    if page:
                        response = self._post(page)
                        urls += _decode(response, _OrderList).orders or ()
                        page = response.links.get("next", {}).get("url", "")
            # The standard does not say which end of the list is the newest.
            for url in dict.fromkeys(urls[: -_RECENT_ORDERS - 1 : -1] + urls[:_RECENT_ORDERS]):
                with suppress(messages.Error):
                    order = _decode(self._post(url), _Order)
                    names = [identifier.get("value") for identifier in order.identifiers]
                    if names == [host] and order.status in {"pending", "ready"}:
                        return url
        return ""

    def new_order(self, host: str, replaces: str = "") -> str:
        """Place an order for a name, and return its URL. ``replaces`` is the chain to renew."""
        names = [messages.Identifier(typ=messages.IDENTIFIER_FQDN, value=host)]
        try:
            with self._errors():
                request = messages.NewOrder(identifiers=names)
                if ident := self._windows_url and replaces and renewal_id(replaces):
                    request = _Renewal(identifiers=names, replaces=ident)
                return self._post(self._directory["newOrder"], request).headers["Location"]
        except AcmeFailed as error:
            if not (replaces and self._windows_url and error.problem.is_refusal):
                raise
        return self.new_order(host)  # an order that was given up may count as the replacement

    def advance(self, url: str, host: str, key: str) -> RemoteOrder:
        """Read an order and take its next step: answer its challenge, finalize, or download."""
        error = None
        with self._errors(ends_order=True):
            order = _decode(self._post(url), _Order)
        with self._errors():
            match order.status:
                case "pending":
                    error = self._answer_challenges(order)
                case "ready":
                    self._finalize(order, host, key)
                case "valid":
                    return RemoteOrder(chain=self._post(order.certificate).text)
                case "processing":
                    pass
                case _:
                    raise self._invalid(order)
        return RemoteOrder(retry_after=self._retry_after(), error=str(error or ""))

    def renewal_window(self, chain: str) -> tuple[Instant | None, int]:
        """A random time in the CA's renewal window (RFC 9773), and when to ask again."""
        with self._errors():
            if not (ident := self._windows_url and renewal_id(chain)):
                return None, 0
            url = f"{self._windows_url.rstrip('/')}/{ident}"
            self._network.session.mount(url, HTTPAdapter(max_retries=_WINDOW_RETRIES))
            reply = self._network.get(url).json()
            window = reply["suggestedWindow"]
            times = (dt.datetime.fromisoformat(window[edge]) for edge in ("start", "end"))
            start, end = (int(time.timestamp() * SECOND) for time in times)
            suggested = Instant(random.randrange(start, end))  # noqa: S311 - it only spreads load
            if page := reply.get("explanationURL"):
                log.info("certificate-renewal-explained", certificate=ident, page=f"{page!s:.300}")
            return suggested, self._retry_after()

    def _answer_challenges(self, order: _Order) -> _Problem | None:
        """Returns why the last validation failed, if the CA is going to repeat it."""
        error = None
        for url in order.authorizations:
            authorization = _decode(self._post(url), _Authorization)
            if authorization.status != "pending":
                continue
            challenge = next((c for c in authorization.challenges if c.type == "http-01"), None)
            if challenge is None:
                message = "the CA offers no http-01 challenge; see --acme-dns of swarmlet update"
                raise AcmeFailed(AcmeProblem(message, is_refusal=True, ends_order=True))
            if challenge.status == "pending":
                # The CA may have begun on another leader's request, and refuse a second one.
                with self._unless("malformed"):
                    self._post(challenge.url, challenges.HTTP01Response())
            error = challenge.error
        return error

    def _finalize(self, order: _Order, host: str, key: str) -> None:
        with self._unless("orderNotReady"):
            self._post(order.finalize, messages.CertificateRequest(csr=acme_request(key, host)))

    def _invalid(self, order: _Order) -> AcmeFailed:
        problem = order.error
        for url in order.authorizations:
            with suppress(messages.Error):
                attempts = _decode(self._post(url), _Authorization).challenges
                problem = next((attempt.error for attempt in attempts if attempt.error), problem)
        message = f"the CA says: {problem or f'the order is {order.status}'}"
        return AcmeFailed(AcmeProblem(message, is_refusal=True, ends_order=True))

    def _post(self, url: str, body: JSONDeSerializable | None = None) -> requests.Response:
        """Send a signed request; without a body it reads a resource."""
        payload: Any = body
        for _ in range(_NONCE_TRIES - 1):
            with self._unless("badNonce"):
                return self._network.post(url, payload, new_nonce_url=self._directory["newNonce"])
        return self._network.post(url, payload, new_nonce_url=self._directory["newNonce"])

    @contextmanager
    def _unless(self, code: str) -> Iterator[None]:
        """Suppress the ACME error with this code."""
        try:
            yield
        except messages.Error as error:
            if error.code != code:
                raise

    @contextmanager
    def _errors(self, *, ends_order: bool = False) -> Iterator[None]:
        """Raise all failures as AcmeFailed. With ``ends_order``, a refusal ends the order."""
        self._network.response = None
        directory = self._account.directory
        try:
            yield
        except requests.exceptions.SSLError as error:
            message = (
                f"the server of {directory} is not trusted: {_cause(error)}; for a private CA, "
                "run swarmlet update --acme-ca-bundle FILE"
            )
            raise AcmeFailed(AcmeProblem(message)) from error
        except (errors.Error, JoseError, ValueError, LookupError, TypeError) as error:
            raise AcmeFailed(self._reply_problem(error, ends_order=ends_order)) from error
        except OSError as error:
            message = f"{directory} does not answer: {_cause(error)}"
            raise AcmeFailed(AcmeProblem(message)) from error

    def _reply_problem(self, error: Exception, *, ends_order: bool) -> AcmeProblem:
        response = self._network.response
        if response is None or response.ok:
            return AcmeProblem(f"the reply of {self._account.directory} cannot be used: {error}")
        try:
            problem = _decode(response, _Problem)
        except msgspec.DecodeError:
            problem = _Problem()
        status = response.status_code
        words = str(problem) if problem.type or problem.detail else f"HTTP status {status}"
        is_rate_limit = status == HTTPStatus.TOO_MANY_REQUESTS or problem.code == "rateLimited"
        is_busy = is_rate_limit or status >= HTTPStatus.INTERNAL_SERVER_ERROR
        # Without a problem document, the reply may be that of a firewall in between.
        is_verdict = bool(problem.type) or status == HTTPStatus.NOT_FOUND
        is_refusal = is_verdict and not is_busy and problem.code != "badNonce"
        return AcmeProblem(
            f"the CA says: {words}",
            is_refusal=is_refusal,
            ends_order=ends_order and is_refusal,
            is_rate_limit=is_rate_limit,
            retry_after=self._retry_after(),
        )

    def _retry_after(self) -> int:
        """The last reply's ``Retry-After`` in nanoseconds, by the CA's clock; 0 for none."""
        headers = getattr(self._network.response, "headers", {})
        text = headers.get("Retry-After", "").strip()
        if text.isascii() and text.isdigit():
            return int(text[:9]) * SECOND
        until = _http_time(text)
        now = _http_time(headers.get("Date", ""))
        return max(until - now, 0) if until and now else 0


def _decode(response: requests.Response, kind: type[_T]) -> _T:
    return msgspec.json.decode(response.content, type=kind)


def _http_time(text: str) -> Instant | None:
    try:
        time = parsedate_to_datetime(text)
    except ValueError:
        return None
    return Instant(int(time.replace(tzinfo=time.tzinfo or dt.UTC).timestamp()) * SECOND)


def _cause(error: BaseException) -> str:
    """The innermost reason of an error of ``requests``, whose own message nests several."""
    while inner := error.__cause__ or error.__context__:
        error = inner
    return getattr(error, "verify_message", "") or getattr(error, "strerror", "") or str(error)
