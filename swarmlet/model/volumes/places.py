"""Backup locations: a folder, or an address that restic reads as ``s3:SERVER/BUCKET/PATH``.

A text is never rewritten, because older releases, grants and stored labels compare it as it is.
One that was copied in another form is refused, with the right form. Messages repeat only a server,
a bucket and a path, since the rest may be a password.
"""

import re
from typing import Final, NamedTuple
from urllib.parse import parse_qs, unquote

_MAX_LENGTH: Final = 1000
_FORM: Final = "s3:https://HOST/BUCKET"
_WANTED: Final = f"an absolute path or {_FORM} is wanted"
_NO_CREDENTIALS: Final = "the address must not hold credentials; put them into a secret"
_AMAZON: Final = "s3.amazonaws.com"

#: What comes along with a text from a page, a file or a sentence.
_WRAPPING: Final = " \t\r\n\u00a0\u200b\ufeff'\"`<>\u201c\u201d\u201e\u2018\u2019\u00ab\u00bb"

_SERVER: Final = re.compile(r"([\w.-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]+)?")
_BUCKET: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_.:-]*[A-Za-z0-9])?")

#: Providers' addresses with the bucket before the server. restic would look for another bucket.
#: This pattern and the next are compiled at their first use, which few commands reach.
_BUCKET_AS_HOST: Final = r"""(?x)
        (?P<bucket>.+)\.(?P<server>
        s3([.-][a-z0-9-]+)*\.amazonaws\.com(\.cn)?
      | s3\.([a-z0-9-]+\.)?(backblazeb2\.com|wasabisys\.com|scw\.cloud|ionoscloud\.com)
      | s3\.[a-z0-9-]+\.((io|perf)\.)?cloud\.ovh\.(net|us)
      | [a-z0-9-]+\.(digitaloceanspaces|your-objectstorage|linodeobjects|vultrobjects)\.com
      | [0-9a-f]{32}\.((eu|fedramp)\.)?r2\.cloudflarestorage\.com
      | storage\.googleapis\.com
      | sos-[a-z0-9-]+\.exo\.io
    )"""

#: The hosts of providers' web pages, and of their addresses for public downloads.
_WEB_PAGE: Final = r"""(?x)
        (.+\.)?console\.(aws\.amazon\.com|hetzner\.(cloud|com)|scaleway\.com|wasabisys\.com)
      | console\.cloud\.google\.com | cloud\.(digitalocean|linode)\.com | dash\.cloudflare\.com
      | (secure|www)\.backblaze\.com | f[0-9]+\.backblazeb2\.com | .+\.r2\.dev
      | (www|manager\.[a-z]+)\.ovh(cloud)?\.com"""


class _Address(NamedTuple):
    """An ``s3:`` backup location, split into its parts as restic does it."""

    #: "" if the place has none. restic then takes https, and all that follows as it stands.
    scheme: str
    server: str
    bucket: str
    path: str
    #: From ``?`` or ``#`` on. restic drops it.
    query: str = ""

    @property
    def host(self) -> str:
        return self.server.lower().removesuffix(":443")

    def __str__(self) -> str:
        parts = filter(None, [self.server, self.bucket or "BUCKET", *self.path.split("/")])
        return f"s3:{self.scheme or 'https'}://{'/'.join(parts)}"


def _split(place: str) -> _Address:
    rest = place.removeprefix("s3:")
    scheme = ""
    query = ""
    if url := re.fullmatch(r"(https?)://([^?#]*)(.*)", rest):
        scheme, rest, query = url.groups()
    else:
        rest = rest.removeprefix("//")
    server, _, rest = rest.partition("/")
    bucket, _, path = rest.partition("/")
    return _Address(scheme, server, bucket, path, query)


def parse_repository(text: str) -> str:
    """Validate a backup location.

    Stored labels are parsed with this too, so it must not refuse what an earlier release accepted.
    """
    if len(text) > _MAX_LENGTH:
        raise ValueError(_WANTED)
    if not text.isprintable() or not text.startswith(("/", "s3:")):
        raise ValueError(_advice_for(text))
    if text.startswith("s3:") and "@" in text:
        raise ValueError(_NO_CREDENTIALS)
    return text


def can_have_backups(repository: str) -> bool:
    """Whether a location has a form that restic can open, so that it may hold backups."""
    if repository.startswith("/"):
        return True
    address = _split(repository)
    bucket = address.bucket
    if address.scheme:
        bucket = unquote(bucket).partition("/")[0]
    elif repository.startswith("s3:http"):
        return False  # restic reads even s3:httpd.example.com as a URL, and finds no server in it
    is_valid = _SERVER.fullmatch(address.server) and _BUCKET.fullmatch(bucket)
    return bool(is_valid) and not re.fullmatch(_WEB_PAGE, address.host)


def lacks_server(place: str) -> bool:
    """Whether a backup location has the form of Amazon's tools, ``s3://BUCKET/PATH``."""
    address = _split(place)
    is_one_word = re.fullmatch(r"[\w-]+", address.server) and address.host != "localhost"
    return place.startswith("s3:") and not address.scheme and bool(is_one_word)


def flaw_of(place: str) -> str:
    """Why a location is unfit for a new repository, and how to correct it; else ""."""
    if place.startswith("/"):
        return _folder_flaw(place)
    address = _split(place)
    if lacks_server(place):
        meant = _Address("", "HOST", address.server, f"{address.bucket}/{address.path}")
        advice = f"write {meant} with the provider's endpoint, such as {_AMAZON}, as HOST"
        if address.bucket:
            advice += f"; if that is the server's name, write {address}"
        return f"restic would take {address.server} for the server, not the bucket; {advice}"
    if reason := _address_flaw(place, address):
        return f"{reason}; write {_right_form(place)}"
    return ""


def _folder_flaw(place: str) -> str:
    if place != place.rstrip(_WRAPPING):
        return f"the folder's name ends in a space or a quote; write {place.rstrip(_WRAPPING)}"
    if re.match("//[^/]", place):  # a file server's address would become a folder of the node
        return f"for a folder, write {place[1:]}; a file server must be mounted on every node"
    return ""


def _address_flaw(place: str, address: _Address) -> str:
    if re.fullmatch(_WEB_PAGE, address.host):
        return "that is a web page of the provider, not the endpoint of its S3 server"
    if re.fullmatch(_BUCKET_AS_HOST, address.host):
        return "restic needs the bucket after the server's name, not in it"
    if address.query or "?" in place:
        return "a part that begins with ? or # does not belong to the place"
    if place != place.rstrip(_WRAPPING):
        return "the address ends in a space or a quote"
    if _SERVER.fullmatch(address.server) and not address.bucket and not address.path:
        return "the address names no bucket"
    if not can_have_backups(place):
        return "restic finds no server and bucket in the address"
    if address.path.startswith("/"):
        return "two slashes follow the bucket"
    return ""


def _advice_for(text: str) -> str:
    """Advice on how to correct a text that is not a valid backup location."""
    bare = _unwrapped(text)
    if folder := re.fullmatch(r"(?:local:|file://)?(/.*)", bare):
        return f"write only the path: {folder[1]}" if bare.isprintable() else _WANTED
    if bare.startswith(("~", ".", "$")):
        return f"{_WANTED}: nodes do not know your home folder, your variables or where you are"
    if re.match(r"(?i)(sftp|ssh|rest|rclone|azure|swift|s?ftps?|nfs|smb|webdav):|\\\\", bare):
        return f"{_WANTED}: mount other storage on every node, and name its folder"
    if "@" in bare:
        return f"{_WANTED}, and {_NO_CREDENTIALS}"
    right = _right_form(bare)
    if right == _FORM:
        return _WANTED
    return f"write it as {right}"


def _unwrapped(text: str) -> str:
    line = re.sub(r"^(export +)?RESTIC_REPOSITORY *=", "", text.strip(_WRAPPING))
    return line.strip(_WRAPPING)


def _right_form(text: str) -> str:
    """The ``s3:`` location that a text probably means, with placeholders for missing parts."""
    address = _meant(_unwrapped(text))
    if address is None or not _SERVER.fullmatch(address.server):
        return _FORM
    if address.bucket and not _BUCKET.fullmatch(address.bucket):
        address = address._replace(bucket="")
    return str(address) if str(address).isprintable() else _FORM


def _meant(text: str) -> _Address | None:
    rest = re.sub(r"(?i)^(s3: *)+", "", text).strip(_WRAPPING)
    if arn := re.fullmatch(r"arn:aws:s3:::([^/]+)([^*]*)\*?", rest):
        return _Address("", _AMAZON, arn[1], arn[2])
    if backblaze := re.fullmatch(r"(?i)b2:/*([^:/]+)[:/]?(.*)", rest):
        return _Address("", "s3.REGION.backblazeb2.com", backblaze[1], backblaze[2])
    if google := re.fullmatch(r"(?i)gs:/*([^:/]+)[:/]?(.*)", rest):
        return _Address("", "storage.googleapis.com", google[1], google[2])
    url = re.fullmatch(r"(?i)/*(?:(https?)(?::/*|/+))?([^?#]*)(.*)", rest)
    if url is None:
        return None
    scheme = (url[1] or "").lower()
    server, *parts = [part.strip() for part in re.split("/+", url[2])]
    host = server.lower().removesuffix(":443")
    if re.fullmatch(_WEB_PAGE, host):
        return _bucket_of_page(url[2], url[3])
    if virtual := re.fullmatch(_BUCKET_AS_HOST, host.replace(".cdn.", ".").replace("-website", "")):
        server = virtual["server"]
        # Some pages show the bucket in both places.
        parts = parts if parts[:1] == [virtual["bucket"]] else [virtual["bucket"], *parts]
    elif not scheme and not re.search("[.:]", server):
        if rest == text:
            return None  # a relative folder, as likely as a bucket
        parts = [server, *parts]
        server = "HOST"
    bucket, _, path = "/".join(parts).partition("/")
    return _Address(scheme, server, bucket, path)


def _bucket_of_page(page: str, query: str) -> _Address | None:
    """The bucket that a page of Amazon's or Cloudflare's console shows."""
    if amazon := re.search(r"aws\.amazon\.com/s3/buckets/([^/]+)", page):
        prefix = parse_qs(query.removeprefix("?")).get("prefix", [""])[0]
        return _Address("", _AMAZON, amazon[1], prefix)
    if cloudflare := re.search(r"cloudflare\.com/([0-9a-f]{32})/r2/default/buckets/([^/]+)", page):
        return _Address("", f"{cloudflare[1]}.r2.cloudflarestorage.com", cloudflare[2], "")
    return None
