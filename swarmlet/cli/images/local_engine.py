"""Runs the user's ``docker`` or ``podman`` command, with its builders, contexts and logins."""

import json
import os
import shutil
import socket
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import IO, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.limited_access import is_limited
from swarmlet.cli.errors import CliError
from swarmlet.client.typed import ask, find
from swarmlet.model.api.clients import WHOAMI
from swarmlet.model.api.images import STORE_LOGIN, StoreLogin
from swarmlet.model.constraints import normalize_architecture
from swarmlet.model.images.store import INDEX_TYPES
from swarmlet.model.json_types import Json


class LocalImage(NamedTuple):
    """An image of the user's engine. ``platform`` is as in a service's ``Placement.Platforms``."""

    id: str
    size: int
    platform: dict[str, str]


class EngineCli:
    """The ``docker`` or ``podman`` command, for the engine of the machine that it runs on."""

    def __init__(self, app: App) -> None:
        self._app = app
        self.is_on_node = isinstance(app.client.path, Path)
        self.program = next(filter(shutil.which, ("docker", "podman")), "")
        self._environment = dict(os.environ)
        api = f"unix://{app.client.path}"
        if self.is_on_node and os.environ.get("DOCKER_HOST", api) == api:
            engine = self.login.engine_socket
            self._environment["DOCKER_HOST"] = (
                f"unix://{engine}" if os.access(engine, os.W_OK) else api
            )
        elif os.environ.get("DOCKER_HOST") == str(app.client.path) and is_limited(app):
            caller = find(app.client, WHOAMI)
            if caller and caller.role != "admin":  # only admins may use a manager's engine
                for name in ("DOCKER_HOST", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"):
                    self._environment.pop(name, None)

    @cached_property
    def login(self) -> StoreLogin:
        """The address and credentials of the daemon's image store, which only admins get."""
        return ask(self._app.client, STORE_LOGIN)

    @cached_property
    def _info(self) -> Json:
        """Docker's ``/info``, or Podman's own; empty if the engine does not answer."""
        return self._json("info", "--format", "{{json .}}")

    @property
    def platform(self) -> str:
        """The engine's platform, such as ``linux/arm64``; "" if it does not say."""
        name = self._info.get("Architecture") or (self._info.get("host") or {}).get("arch")
        return f"linux/{normalize_architecture(name)}" if name else ""

    @property
    def shares_loopback(self) -> bool:
        """Whether this is a Docker Engine on this very machine, not in a VM or far away."""
        return str(self._info.get("Name")) == socket.gethostname()

    def inspect(self, name: str) -> LocalImage | None:
        """Describe an image; None if the engine has none, or if it is an index of several."""
        details = self._json("image", "inspect", "--format", "{{json .}}", name)
        if not details or (details.get("Descriptor") or {}).get("mediaType") in INDEX_TYPES:
            return None
        platform = {"Architecture": details["Architecture"], "OS": details["Os"]}
        return LocalImage(details["Id"], details["Size"], platform)

    def _json(self, *words: str) -> Json:
        with suppress(ValueError):
            return json.loads(self.output(*words)) or {}
        return {}

    def _command(self, *words: str) -> list[str]:
        if not self.program:
            raise CliError(
                "neither docker nor podman is installed on this machine",
                advice="swarmlet image push --input FILE IMAGE pushes an archive without them",
            )
        return [self.program, *words]

    def output(self, *words: str) -> str:
        """Return a command's stdout, even if it fails. Raises CliError without an engine."""
        return subprocess.run(  # noqa: S603 - no shell reads the words
            self._command(*words),
            input=b"",
            capture_output=True,
            env=self._environment,
            check=False,
        ).stdout.decode(errors="replace")

    def run(
        self,
        *words: str,
        stdout: IO[bytes] | int = 2,
        stdin: bytes = b"",
        variables: Mapping[str, str] = {},
    ) -> None:
        """Run a command, whose messages go to stderr. Raises CliError."""
        environment = {**self._environment, **variables}
        result = subprocess.run(  # noqa: S603 - no shell reads the words
            self._command(*words), input=stdin, stdout=stdout, env=environment, check=False
        )
        if result.returncode:
            raise CliError(
                f"{self.program} {words[0]} failed for {words[-1]}",
                advice="its own message is above",
            )
