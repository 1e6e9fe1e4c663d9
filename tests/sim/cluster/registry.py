"""All registries outside the cluster, with tags, digests and logins, but without layers."""

import base64
import hashlib
import json
from typing import NamedTuple

import trio
from swarmlet.model.images.store import ImageReference

from tests.fakes.fake_engine import Refusal


class Release(NamedTuple):
    """What a digest stands for. ``volumes`` are the paths that it declares with ``VOLUME``."""

    digest: str
    architectures: tuple[str, ...]
    volumes: tuple[str, ...]


def decoded_login(header: str) -> dict:
    """The fields of an ``X-Registry-Auth``."""
    return json.loads(base64.urlsafe_b64decode(f"{header}==")) if header else {}


class Registry:
    """Its settings are by the name of a server, such as ``reg.example:5000``."""

    def __init__(self) -> None:
        #: The user and the password without which a server shows nothing.
        self.logins: dict[str, tuple[str, str]] = {}
        #: The status and the message with which a server answers every request.
        self.failures: dict[str, tuple[int, str]] = {}
        #: The seconds that a server takes for an answer.
        self.delays: dict[str, float] = {}
        #: Who may still look up digests, but download nothing: "daemon", "engine" or both.
        self.throttled: set[str] = set()
        #: By digest, also those that only the cluster's own store has.
        self.releases: dict[str, Release] = {}
        self._published: dict[tuple[str, str], Release] = {}

    def build(self, *, architectures=("amd64",), volumes=()) -> Release:
        """Make a release that no server has yet."""
        digest = "sha256:" + hashlib.sha256(b"%d" % len(self.releases)).hexdigest()
        self.releases[digest] = Release(digest, tuple(architectures), tuple(volumes))
        return self.releases[digest]

    def push(self, image: str, **options) -> str:
        """Move a tag to a new release, and return ``name:tag@digest``. See :meth:`build`."""
        name, tag, _ = ImageReference.parse(image)
        release = self.build(**options)
        self._published[name, tag] = self._published[name, release.digest] = release
        return f"{name}:{tag}@{release.digest}"

    async def find(self, reference: ImageReference, login: str) -> Release:
        """Ask a server, with an ``X-Registry-Auth`` or "". Raises Refusal."""
        server = reference.registry
        if server in self.delays:
            await trio.sleep(self.delays[server])
        if server in self.failures:
            raise Refusal(*self.failures[server])
        if server in self.logins:
            fields = decoded_login(login)
            if (fields.get("username"), fields.get("password")) != self.logins[server]:
                raise Refusal(401, "unauthorized: authentication required")
        release = self._published.get((reference.name, reference.digest or reference.tag))
        if release is None:
            raise Refusal(403, "denied: requested access to the resource is denied")
        return release

    async def distribution(self, image: str, login: str) -> dict:
        """An engine's answer to ``GET /distribution/{image}/json``. Raises Refusal."""
        release = await self.find(ImageReference.parse(image), login)
        return {
            "Descriptor": {"digest": release.digest, "size": 1},
            "Platforms": [{"architecture": name, "os": "linux"} for name in release.architectures],
        }
