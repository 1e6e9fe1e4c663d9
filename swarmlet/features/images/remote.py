"""Reads from an outside registry, using the engine's settings for mirrors, CAs and proxies."""

import base64
import ipaddress
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeVar
from urllib.parse import urlencode, urlsplit
from urllib.request import parse_http_list, parse_keqv_list

import msgspec
import trio

from swarmlet.features import http_client
from swarmlet.features.images.blobs import DigestMismatch
from swarmlet.features.images.recent_manifests import ManifestRequest, RecentManifests
from swarmlet.model.images import manifests
from swarmlet.model.images.manifests import ImagePlatform
from swarmlet.model.images.store import HUB, INDEX_TYPES, MAX_MANIFEST_BYTES, ImageReference
from swarmlet.model.json_types import Json
from swarmlet.rpc.channel import ConnectionLost

T = TypeVar("T")

#: Docker and Podman keep a registry's CAs and client certificates in a folder of its name.
CERTIFICATE_FOLDERS: Final = (Path("/etc/docker/certs.d"), Path("/etc/containers/certs.d"))

_ACCEPT: Final = ", ".join((*INDEX_TYPES, *manifests.MANIFEST_TYPES))

#: The servers that may ask for a token in one request: a registry, and those it redirects to.
_MAX_CHALLENGES: Final = 3

#: The keys of an engine's ``/info`` that say which proxy it uses.
_PROXY_KEYS: Final = {"http": "HttpProxy", "https": "HttpsProxy", "no": "NoProxy"}


class RegistryRefusal(ConnectionLost):
    """A registry has answered, but with an error."""


class RegistryAddress(NamedTuple):
    """An endpoint of a registry or of its mirror. Without ``tls``, the system's CAs are trusted."""

    url: str
    tls: ssl.SSLContext | None = None
    #: A mirror must not see the login for the registry that it mirrors.
    is_mirror: bool = False
    #: The engine's proxies. Without them, those of the daemon's environment are used.
    proxies: Mapping[str, str] = {}


async def find_endpoints(registry: str, engine_info: Json) -> list[RegistryAddress]:
    """The addresses at which an engine with this ``/info`` looks for a registry, in its order.

    If the engine uses a proxy, each address is listed a second time with that proxy, because the
    daemon's own environment often does not name it.
    """
    endpoints = await _own_endpoints(registry, engine_info.get("RegistryConfig") or {})
    proxies = {scheme: engine_info.get(key) or "" for scheme, key in _PROXY_KEYS.items()}
    proxied = [each._replace(proxies=proxies) for each in endpoints if _has_proxy(each, proxies)]
    return [*endpoints, *proxied]


def _has_proxy(endpoint: RegistryAddress, proxies: Mapping[str, str]) -> bool:
    with suppress(ValueError):
        proxy = http_client.proxy_for(endpoint.url, proxies)
        return proxy is not None and not proxy.username  # the engine does not show a proxy's login
    return False


async def _own_endpoints(registry: str, config: Json) -> list[RegistryAddress]:
    if registry != HUB:
        return await _endpoints_of_host(registry, config)
    mirrors = []
    for url in config.get("Mirrors") or ():
        first, *_ = await _endpoints_of_host(urlsplit(url).netloc, config)
        mirrors.append(RegistryAddress(url.rstrip("/"), first.tls, is_mirror=True))
    return [*mirrors, RegistryAddress(f"https://registry-1.{HUB}")]


async def _endpoints_of_host(host: str, config: Json) -> list[RegistryAddress]:
    is_insecure = await _is_insecure(host, config)
    tls = await trio.to_thread.run_sync(lambda: _tls_context(host, is_insecure=is_insecure))
    encrypted = RegistryAddress(f"https://{host}", tls)
    return [encrypted, RegistryAddress(f"http://{host}")] if is_insecure else [encrypted]


async def _is_insecure(host: str, config: Json) -> bool:
    """Whether the engine's admin allows this registry without TLS, by its name or its address."""
    if index := (config.get("IndexConfigs") or {}).get(host):
        return not index.get("Secure", True)
    networks = map(ipaddress.ip_network, config.get("InsecureRegistryCIDRs") or ())
    with suppress(OSError, ValueError):
        found = await trio.socket.getaddrinfo(host.partition(":")[0], None)
        addresses = [ipaddress.ip_address(entry[4][0]) for entry in found]
        return any(address in network for network in networks for address in addresses)
    return False


def _tls_context(host: str, *, is_insecure: bool) -> ssl.SSLContext | None:
    """The TLS settings for a registry; None if it has none of its own. Raises ConnectionLost."""
    files = sorted(file for folder in CERTIFICATE_FOLDERS for file in (folder / host).glob("*"))
    if not (files or is_insecure):
        return None
    context = http_client.new_tls_context()
    if is_insecure:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    for file in files:
        try:
            if file.suffix == ".crt":
                context.load_verify_locations(file)
            elif file.suffix == ".cert":
                context.load_cert_chain(file, file.with_suffix(".key"), password="")
        except OSError as exc:
            raise ConnectionLost(f"{file} cannot be used: {exc}") from exc
    return context


class _Login(msgspec.Struct):
    username: str = ""
    password: str = ""
    identitytoken: str = ""
    registrytoken: str = ""

    @property
    def basic(self) -> str:
        """The ``Authorization`` header for the user and password; "" without a user."""
        pair = f"{self.username}:{self.password}".encode()
        return f"Basic {base64.b64encode(pair).decode()}" if self.username else ""


class _Token(msgspec.Struct):
    token: str = ""
    access_token: str = ""


def _parse_login(header: str) -> _Login:
    """Read an ``X-Registry-Auth``. As in an engine, one that cannot be read is no login."""
    try:
        fields = msgspec.json.decode(base64.urlsafe_b64decode(f"{header}=="), type=dict[str, Json])
        return msgspec.convert({key.lower(): text for key, text in fields.items() if text}, _Login)
    except (ValueError, RecursionError):
        return _Login()


class RemoteRepository:
    """One repository at one endpoint. ``login`` is an ``X-Registry-Auth``, or "" for none."""

    def __init__(
        self,
        endpoint: RegistryAddress,
        reference: ImageReference,
        login: str,
        recent: RecentManifests | None = None,
    ) -> None:
        path = reference.name.removeprefix(f"{reference.registry}/")
        if reference.registry == HUB and "/" not in path:
            path = f"library/{path}"
        self.url = endpoint.url
        self._endpoint = endpoint
        self._path = path
        self._login = _Login() if endpoint.is_mirror else _parse_login(login)
        self._login_header = login
        self._recent = recent or RecentManifests()
        self._authorizations: dict[str, str] = {}

    async def read(self, digest: str, kind: str = "manifests") -> bytes:
        """Fetch a manifest, or with the ``kind`` "blobs" an image's configuration.

        Raises ConnectionLost or DigestMismatch.
        """
        if kind != "manifests":
            return await self._fetch(digest, kind)
        request = ManifestRequest(f"{self.url}/v2/{self._path}", digest, self._login_header)
        manifest = self._recent.get(request)
        if manifest is None:
            manifest = await self._fetch(digest, kind)
            self._recent.put(request, manifest)
        return manifest

    async def _fetch(self, digest: str, kind: str) -> bytes:
        async with self.open(f"{kind}/{digest}") as response:
            await response.read_body(MAX_MANIFEST_BYTES)
        data = bytes(response.body[:MAX_MANIFEST_BYTES])
        if manifests.digest_of(data) != digest:
            raise DigestMismatch(f"{self.url} sent other bytes for {digest}")
        return data

    async def platform_of(self, digest: str) -> ImagePlatform | None:
        """The platform of a single image; None for an index. Raises SwarmletError."""
        config = manifests.parse_manifest(await self.read(digest)).config
        if config is None:
            return None
        return manifests.parse_platform(await self.read(config.digest, "blobs"))

    async def digest_of_tag(self, tag: str) -> str:
        """The digest that a tag stands for; "" if the registry does not say."""
        with suppress(ConnectionLost):
            async with self.open(f"manifests/{tag}", method="HEAD") as response:
                return response.headers.get("docker-content-digest", "")
        return ""

    @asynccontextmanager
    async def open(
        self, path: str, *, method: str = "GET", offset: int = 0
    ) -> AsyncIterator[http_client.Response]:
        """Yield a successful response, after logging in if needed. Raises ConnectionLost."""
        url = f"{self.url}/v2/{self._path}/{path}"
        headers = {"Accept": _ACCEPT} | ({"Range": f"bytes={offset}-"} if offset else {})
        answered: set[str] = set()
        while True:
            async with http_client.request(
                method,
                url,
                peer=self.url,
                headers=headers,
                authorize=self._authorization_for,
                public=True,
                tls=self._endpoint.tls,
                proxies=self._endpoint.proxies,
            ) as response:
                if response.status < 300:
                    yield response
                    return
            server = http_client.origin_of(response.url)
            if response.status != 401 or server in answered or len(answered) == _MAX_CHALLENGES:
                raise RegistryRefusal(f"{self.url} answers HTTP {response.status}")
            answered.add(server)
            self._authorizations[server] = await self._log_in(url, response)

    def _authorization_for(self, url: str) -> str:
        """The cached ``Authorization`` header for the server of a URL; "" if there is none."""
        if url.startswith(f"{self.url}/") and not url.startswith(f"{self.url}/v2/"):
            return ""  # a storage service under the registry's own name would refuse its token
        return self._authorizations.get(http_client.origin_of(url), "")

    async def _log_in(self, url: str, refusal: http_client.Response) -> str:
        """The ``Authorization`` header for the server that has refused a request for ``url``."""
        # Another server could name a token service of its own, and so learn the user's password.
        is_registry = http_client.origin_of(refusal.url) == http_client.origin_of(url)
        login = self._login if is_registry else _Login()
        if login.registrytoken:
            return f"Bearer {login.registrytoken}"
        bearers = [text for text in refusal.challenges if text.lower().startswith("bearer ")]
        if not bearers:
            return login.basic
        challenge = _challenge_parameters(bearers[0])
        scope = f"repository:{self._path}:pull"
        if refusal.url != url:  # the repository may have another name there
            scope = challenge.get("scope", scope)
        return f"Bearer {await self._get_token(challenge, scope, login)}"

    async def _get_token(self, challenge: dict[str, str], scope: str, login: _Login) -> str:
        realm, peer = challenge.get("realm", ""), f"the token service of {self.url}"
        # A login for a registry with TLS must not be sent in the clear.
        if _scheme(realm) not in {"https", _scheme(self.url)}:
            raise RegistryRefusal(f"{self.url} names no usable token service: {realm[:80]!r}")
        fields = {"service": challenge.get("service", ""), "scope": scope}
        if login.identitytoken:
            fields["grant_type"], fields["client_id"] = "refresh_token", "docker"
            fields["refresh_token"] = login.identitytoken
            method, url, body = "POST", realm, urlencode(fields).encode()
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
        else:
            method, body = "GET", b""
            url = f"{realm}{'&' if '?' in realm else '?'}{urlencode(fields)}"
            headers = {"Authorization": login.basic} if login.basic else {}
        async with http_client.request(
            method,
            url,
            peer=peer,
            headers=headers,
            body=body,
            public=True,
            tls=self._endpoint.tls,
            proxies=self._endpoint.proxies,
        ) as response:
            await response.read_body(MAX_MANIFEST_BYTES)
        try:
            answer = msgspec.json.decode(response.body, type=_Token)
        except (ValueError, RecursionError):
            answer = _Token()
        if not (token := answer.token or answer.access_token):
            raise RegistryRefusal(f"{peer} sends no token (HTTP {response.status})")
        return token


async def first_answer(
    endpoints: Sequence[RegistryAddress], ask: Callable[[RegistryAddress], Awaitable[T]]
) -> T:
    """Ask one endpoint after the other. Raises the last one's error, or a registry's refusal."""
    for endpoint in endpoints[:-1]:
        try:
            return await ask(endpoint)
        except RegistryRefusal:
            if not endpoint.is_mirror:
                raise  # it speaks TLS, so the error of plain HTTP would only hide the reason
        except ConnectionLost:
            pass
    return await ask(endpoints[-1])


def _challenge_parameters(challenge: str) -> dict[str, str]:
    """The parameters behind the scheme of a ``WWW-Authenticate`` header (RFC 9110, 11.6.1)."""
    items = parse_http_list(challenge.partition(" ")[2])
    parameters = parse_keqv_list([item for item in items if "=" in item[:-1]])  # it needs a value
    return {name.lower(): value for name, value in parameters.items()}


def _scheme(url: str) -> str:
    with suppress(ValueError):
        return urlsplit(url).scheme
    return ""
