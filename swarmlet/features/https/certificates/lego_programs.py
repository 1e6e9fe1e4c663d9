"""Runs lego once, as the installed program or in a container. Its files are only in memory."""

import os
import re
import secrets
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple, Protocol

import trio

from swarmlet.engine.client import read_output
from swarmlet.errors import NotFound, SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.model.https.acme_settings import LEGO_IMAGE, OFFICIAL_LEGO, PINNED_LEGO
from swarmlet.model.https.certificates import Confidential
from swarmlet.model.images.store import ImageReference
from swarmlet.model.json_types import Json
from swarmlet.model.objects import ImageSource
from swarmlet.runtime import protection

#: Seconds for a registry to begin its answer, and for the engine to remove a container.
REGISTRY_PATIENCE: Final = 20.0
CLEANUP_TIMEOUT: Final = 10.0

_MEMORY: Final = "/dev/shm"  # noqa: S108 - the folder in it is new and private
_CONTAINER_FOLDER: Final = "/swarmlet"
_CHAINS: Final = "certificates/*.crt"
#: The daemon's own variables that lego needs to reach servers. A container lacks the host's files.
_PROXY_VARIABLES: Final = r"(?i:(https?|no)_proxy)"
_HOST_VARIABLES: Final = rf"{_PROXY_VARIABLES}|SSL_CERT_(FILE|DIR)"
#: Tells the containers of this process from those that an earlier one left.
_THIS_PROCESS: Final = secrets.token_hex(4)
_CONTAINER_NAME: Final = re.compile(r"/?swarmlet-lego-([0-9a-f]{8})-[0-9a-f]{8}")
#: Precedes each file in a container's output, of which only the end is kept.
_NEXT_FILE: Final = "--- swarmlet: next file ---"
_KEPT_OUTPUT: Final = slice(-(1 << 20), None)


class LegoCall(Confidential, frozen=True):
    """The arguments, environment and files for one run of lego.

    ``files`` maps paths in its working folder to their contents.
    """

    arguments: Sequence[str]
    environ: Mapping[str, str] = {}
    files: Mapping[str, str] = {}


class LegoOutput(NamedTuple):
    log: str
    #: The texts of the certificate files that lego wrote.
    chains: Sequence[str]


class UnfitLego(Exception):
    """This version of lego cannot start or use a setting, so no certificate was ordered."""

    def __init__(self, reason: str, advice: str = "") -> None:
        super().__init__(reason)
        self.advice = advice


class LegoProgram(Protocol):
    #: "" for the installed program.
    image: str

    async def run(self, call: LegoCall) -> LegoOutput:
        """Run lego to its end; a cancellation ends it. Raises UnfitLego."""


def lego_programs(node: FeatureContext, image: str) -> Sequence[LegoProgram]:
    """The ways to run lego, in order: the configured ``image``, or else the two defaults.

    Those are the installed program, and then lego's official image.
    """
    if image:
        return (ContainerLego(node, image),)
    return InstalledLego(), ContainerLego(node, OFFICIAL_LEGO)


def _inherited(names: str) -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if re.fullmatch(names, name)}


class InstalledLego:
    image = ""

    async def run(self, call: LegoCall) -> LegoOutput:
        if (program := shutil.which("lego")) is None:
            raise UnfitLego("there is none")
        try:
            with tempfile.TemporaryDirectory(prefix="swarmlet-lego-", dir=_MEMORY) as folder:
                _write_files(Path(folder), call.files)
                process = await trio.run_process(
                    protection.unprotected(program, *call.arguments),
                    cwd=folder,
                    env={**_inherited(_HOST_VARIABLES), **call.environ, "HOME": folder},
                    capture_stdout=True,
                    stderr=subprocess.STDOUT,
                    check=False,
                )
                log = process.stdout.decode(errors="replace")
                return LegoOutput(log, _read_chains(Path(folder)))
        except OSError as error:
            raise UnfitLego(str(error)) from error


def _write_files(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def _read_chains(folder: Path) -> list[str]:
    return [path.read_text(errors="replace") for path in folder.glob(_CHAINS)]


class ContainerLego:
    """Runs lego in a container, from an image that has a shell and lego as its entry point.

    The shell reads the call from its input, because the engine stores a container's variables
    and arguments on disk, and shows them.
    """

    def __init__(self, node: FeatureContext, image: str) -> None:
        self.image = image
        self._node = node
        self._engine = node.engine

    async def run(self, call: LegoCall) -> LegoOutput:
        try:
            image = await self._fetch()
        except SwarmletError as error:
            raise UnfitLego(f"it cannot be pulled: {error.message}") from error
        program = (image.get("Config") or {}).get("Entrypoint") or ["lego"]
        try:
            await self._remove_leftovers()
            output = await self._run_script(image["Id"], _script(program, call))
        except (SwarmletError, trio.BrokenResourceError) as error:
            raise UnfitLego(f"the engine cannot run it: {error}") from error
        log, *chains = output.split(f"{_NEXT_FILE}\n")
        return LegoOutput(log, chains)

    async def _fetch(self) -> Json:
        """The engine's description of the image, which is pulled if the engine lacks it."""
        source = PINNED_LEGO if self.image == OFFICIAL_LEGO else self.image
        # The tag counts too, because an image from ``docker load`` has no digest.
        for name in (source, self.image):
            with suppress(NotFound):
                return await self._engine.image(name)
        manager = self._node.manager()
        stored = manager.replica.view.images.resolve(self.image) if manager else None
        # A deployer may move a tag in the store, and would get the credentials with it.
        if stored and not stored.cached and self.image != OFFICIAL_LEGO:
            if not ImageReference.parse(self.image).digest:
                raise UnfitLego(
                    "an image in the cluster's store must be named with its digest",
                    f"if you pushed it, give {LEGO_IMAGE.flag} {self.image}@{stored.digest}",
                )
            store = await self._node.agent.open_images()
            await store.pull(ImageSource(stored.id), "")
            return await self._engine.image(f"{store.address}/{stored.id}")
        await self._engine.pull(source, begin_within=REGISTRY_PATIENCE)
        return await self._engine.image(source)

    async def _remove_leftovers(self) -> None:
        """Remove the lego containers that an earlier daemon has created and never started.

        Those that were started remove themselves.
        """
        for container in await self._engine.containers():
            for name in container.get("Names") or ():
                match = _CONTAINER_NAME.fullmatch(name)
                if match and match[1] != _THIS_PROCESS:
                    await self._remove(container["Id"])

    async def _run_script(self, image_id: str, script: str) -> str:
        name = f"swarmlet-lego-{_THIS_PROCESS}-{secrets.token_hex(4)}"
        try:
            await self._engine.create_shielded(name, _container_body(image_id))
            async with await self._engine.attach(name) as stream:
                await self._engine.start(name)
                await stream.send_all(script.encode())
                return await read_output(stream, _KEPT_OUTPUT)
        finally:
            with trio.CancelScope(shield=True):
                await self._remove(name)

    async def _remove(self, container: str) -> None:
        with trio.move_on_after(CLEANUP_TIMEOUT), suppress(SwarmletError):
            await self._engine.remove(container)


def _container_body(image_id: str) -> Json:
    return {
        "Image": image_id,
        "Entrypoint": ["/bin/sh"],
        "Cmd": ["-s"],
        "OpenStdin": True,
        "StdinOnce": True,
        "AttachStdin": True,
        "AttachStdout": True,
        "AttachStderr": True,
        "HostConfig": {
            "AutoRemove": True,
            "NetworkMode": "host",  # it must reach the same servers as the installed program
            "LogConfig": {"Type": "none"},  # lego's errors may quote credentials
            "Tmpfs": {_CONTAINER_FOLDER: "mode=1777"},
            "ReadonlyRootfs": True,
            "CapDrop": ["ALL"],
            "SecurityOpt": ["no-new-privileges"],
        },
    }


def _script(program: Sequence[str], call: LegoCall) -> str:
    """The script that runs lego in its container, for the shell's standard input.

    It is one block, so that none of it runs unless all has arrived.
    """
    environ = {**_inherited(_PROXY_VARIABLES), **call.environ, "HOME": _CONTAINER_FOLDER}
    lines = ["{", "exec 2>&1 3<&0", f"cd {_CONTAINER_FOLDER}"]
    for path, text in call.files.items():
        lines.append(shlex.join(["mkdir", "-p", str(PurePosixPath(path).parent)]))
        lines.append(f"printf %s {shlex.quote(text)} >{shlex.quote(path)}")
    lines += [shlex.join(["export", f"{name}={value}"]) for name, value in environ.items()]
    lines += [
        f"{shlex.join([*program, *call.arguments])} &",
        "lego=$!",
        # The input ends when the daemon dies. lego must not go on beside the next leader's.
        '{ read -r _ <&3; kill -9 "$lego"; } &',
        'wait "$lego"',
        f'for file in {_CHAINS}; do [ -f "$file" ] && echo "{_NEXT_FILE}" && cat "$file"; done',
        "exit",
        "}\n",
    ]
    return "\n".join(lines)
