"""Lists and deletes the files of an S3 folder, which restic does only in a repository that opens.

The address, the region and the CA are found as restic finds them.
"""

import datetime as dt
import hashlib
import hmac
import posixpath
import re
import ssl
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import quote, unquote, urlsplit
from xml.etree import ElementTree as ET

import trio

from swarmlet.errors import FailedPrecondition
from swarmlet.features import http_client
from swarmlet.model.volumes.backup_secrets import CA_KEY
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND

#: The region with which a client asks for the true one. Servers without regions take it too.
_FIRST_REGION: Final = "us-east-1"

#: Amazon serves a bucket only at the address of its region.
_AMAZON: Final = re.compile(r"s3([.-][a-z0-9.-]+)?\.amazonaws\.com")

#: Alibaba's store wants the bucket in the host name. All others take it in the path.
_ALIBABA: Final = ".aliyuncs.com"

#: Like restic, requests to these hosts take no proxy.
_LOOPBACK: Final = re.compile(r"(localhost|127\.[\d.]+|\[::1\])(:\d+)?")

_EMPTY_HASH: Final = hashlib.sha256(b"").hexdigest()

#: Limits of one request: the names that it lists, the bytes of its answer, and its seconds.
_MAX_NAMES: Final = 100
_MAX_ANSWER: Final = 8 << 20
_TIMEOUT: Final = 45.0


class _Answer(NamedTuple):
    status: int
    #: The XML of its body; an empty element if it has none.
    document: ET.Element
    #: The region that the server has named for the bucket; else "".
    region: str

    @property
    def code(self) -> str:
        return self.document.findtext("{*}Code", "")

    def failure(self) -> FailedPrecondition:
        words = self.document.findtext("{*}Message", "") or self.code
        return FailedPrecondition(f"the store answers with status {self.status} {words}".strip())


class S3Folder:
    """A backup location of the form ``s3:…``.

    Methods raise FailedPrecondition unless the server's answer is unambiguous.
    """

    def __init__(self, location: str, credentials: Mapping[str, str]) -> None:
        address = location.removeprefix("s3:")
        if address.startswith(("http://", "https://")):
            url = urlsplit(address)
            self._scheme = url.scheme
            self._host = url.netloc
            path = unquote(url.path[1:])
        else:
            self._scheme = "https"
            self._host, _, path = address.removeprefix("//").partition("/")
        self._bucket, _, folder = path.partition("/")
        self._prefix = posixpath.normpath(f"/{folder}/.").lstrip("/")
        self._credentials = credentials
        self._region = credentials.get("AWS_DEFAULT_REGION", "")

    async def names(self, start: str) -> list[str]:
        """The names of the first files with this prefix; none if the bucket does not exist."""
        prefix = posixpath.join(self._prefix, start)
        query = {"list-type": "2", "max-keys": str(_MAX_NAMES), "prefix": prefix}
        answer = await self._request("GET", "", query)
        if answer.status == 404 and answer.code == "NoSuchBucket":
            return []
        if answer.status != 200:
            raise answer.failure()
        keys = [key.text or "" for key in answer.document.iterfind("{*}Contents/{*}Key")]
        # A proxy's own page has status 200 too, and a store may leave all names for a later page.
        is_listing = answer.document.tag.endswith("ListBucketResult")
        if not is_listing or (not keys and answer.document.findtext("{*}IsTruncated") == "true"):
            raise FailedPrecondition("the store's answer is no complete list of files")
        return [start + key.removeprefix(prefix) for key in keys]

    async def delete(self, name: str) -> None:
        answer = await self._request("DELETE", posixpath.join(self._prefix, name), {})
        if answer.status not in {200, 204}:
            raise answer.failure()

    async def _request(self, method: str, key: str, query: Mapping[str, str]) -> _Answer:
        self._region = self._region or await self._find_region()
        answer = await self._send(method, key, query, self._region)
        if answer.status >= 300 and answer.region not in {"", self._region}:
            self._region = answer.region
            answer = await self._send(method, key, query, self._region)
        return answer

    async def _find_region(self) -> str:
        answer = await self._send("GET", "", {"location": ""}, _FIRST_REGION)
        if answer.status != 200:  # the keys may lack the right to ask
            return answer.region or _FIRST_REGION
        region = (answer.document.text or "").strip()
        return {"": _FIRST_REGION, "EU": "eu-west-1"}.get(region, region)

    async def _send(self, method: str, key: str, query: Mapping[str, str], region: str) -> _Answer:
        if not re.fullmatch(r"[\w-]+", region, re.ASCII):  # it becomes a part of a host name
            raise FailedPrecondition("the store's region is no valid name")
        host = f"s3.{region}.amazonaws.com" if _AMAZON.fullmatch(self._host) else self._host
        path = quote(f"/{self._bucket}/{key}")
        if host.endswith(_ALIBABA):
            host = f"{self._bucket}.{host}"
            path = quote(f"/{key}")
        fields = "&".join(f"{name}={quote(query[name], safe='')}" for name in sorted(query))
        url = f"{self._scheme}://{host}{path}?{fields}"
        now = dt.datetime.fromtimestamp(clock.wall_clock() // SECOND, dt.UTC)
        try:
            with trio.fail_after(_TIMEOUT):
                async with http_client.request(
                    method,
                    url,
                    peer="the store",
                    headers=signed_headers(method, url, self._credentials, region, now),
                    public=not _LOOPBACK.fullmatch(host),
                    tls=await self._tls_context(),
                ) as response:
                    await response.read_body(_MAX_ANSWER)
        except trio.TooSlowError:
            raise FailedPrecondition("the store does not answer") from None
        except ConnectionLost as exc:
            raise FailedPrecondition(exc.message) from exc
        document = _parse(bytes(response.body))
        named = response.headers.get("x-amz-bucket-region") or document.findtext("{*}Region")
        return _Answer(response.status, document, named or "")

    async def _tls_context(self) -> ssl.SSLContext | None:
        if self._scheme != "https":
            return None
        return await trio.to_thread.run_sync(partial(_trusting, self._credentials.get(CA_KEY, "")))


def _trusting(certificates: str) -> ssl.SSLContext:
    context = http_client.new_tls_context()
    if certificates:
        context.load_verify_locations(cadata=certificates)
    return context


def _parse(body: bytes) -> ET.Element:
    try:
        return ET.fromstring(body)  # noqa: S314 - expat limits entities, and loads no external ones
    except ET.ParseError:
        return ET.Element("")


def signed_headers(
    method: str, url: str, credentials: Mapping[str, str], region: str, now: dt.datetime
) -> dict[str, str]:
    """The headers of AWS Signature Version 4 for a request without a body.

    The URL must be percent-encoded, with the fields of its query in order.
    """
    parts = urlsplit(url)
    time = f"{now:%Y%m%dT%H%M%SZ}"
    headers = {"x-amz-content-sha256": _EMPTY_HASH, "x-amz-date": time}
    signed = {"host": parts.netloc, **headers}
    names = ";".join(signed)
    lines = "".join(f"{name}:{value}\n" for name, value in signed.items())
    request = f"{method}\n{parts.path}\n{parts.query}\n{lines}\n{names}\n{_EMPTY_HASH}"
    scope = f"{time[:8]}/{region}/s3/aws4_request"
    text = f"AWS4-HMAC-SHA256\n{time}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
    key = f"AWS4{credentials['AWS_SECRET_ACCESS_KEY']}".encode(errors="surrogateescape")
    for part in (*scope.split("/"), text):
        key = hmac.digest(key, part.encode(), "sha256")
    owner = f"{credentials['AWS_ACCESS_KEY_ID']}/{scope}"
    signature = f"Credential={owner},SignedHeaders={names},Signature={key.hex()}"
    return {**headers, "Authorization": f"AWS4-HMAC-SHA256 {signature}"}
