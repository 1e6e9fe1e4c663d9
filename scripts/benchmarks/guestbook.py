"""Deploys the tutorial's application on a playground, with images made of this machine's files."""

import secrets
import subprocess
import sys
from base64 import b64encode
from pathlib import Path
from typing import Final

from scripts.practice_hosts import images
from swarmlet.errors import SwarmletError
from swarmlet.playground.playground import Playground

STACK_FILE: Final = Path(__file__).resolve().parents[2] / "examples/guestbook/compose.yml"
DOMAIN: Final = "guestbook.test"


class Guestbook:
    """The application with its PostgreSQL, HTTPS route and volume copies."""

    def __init__(self, playground: Playground, stack_file: Path = STACK_FILE) -> None:
        """Load the images on all hosts, and create the secret."""
        self._playground = playground
        self._stack_file = stack_file
        archive = playground.layout.data_dir / "image.tar"
        for image in (images.python_image, images.postgres_image):
            archive.write_bytes(image())
            playground.load_image(archive)
        inspected = playground.run("m1", "docker", "inspect", "--format={{.Id}}", images.POSTGRES)
        self._postgres = inspected.stdout.strip()  # no registry is needed for an image's ID
        spec = {
            "Name": "guestbook_db_password",
            "Data": b64encode(secrets.token_hex().encode()).decode(),
        }
        playground.client("m1").post("/secrets/create", spec)

    def deploy(self, host: str, version: int) -> None:
        """Build and deploy a version from a host, and wait until it runs."""
        folder = self._playground.layout.data_dir
        override = folder / "version.yml"
        override.write_text(f"services: {{web: {{environment: {{VERSION: '{version}'}}}}}}")
        try:
            self._playground.run(
                *(
                    host,
                    "env",
                    f"DOMAIN={DOMAIN}",
                    f"POSTGRES_IMAGE={self._postgres}",
                    sys.executable,
                ),
                *("-m", "swarmlet", "stack", "deploy", "--build", "--resolve-image=never"),
                *("-c", str(self._stack_file), "-c", str(override), "guestbook"),
            )
        except subprocess.CalledProcessError as exc:
            raise SwarmletError(f"version {version} was not deployed: {exc.stderr}") from None

    def page(self, host: str, entry: str = "") -> str:
        """The page at a host, after an optional new entry; "" if there is no answer."""
        address = self._playground.host(host).address
        return self._playground.run(
            *(host, "curl", "-fskL", "--max-time", "10", "--noproxy", "*"),
            *("--resolve", f"{DOMAIN}:443:{address}", f"https://{DOMAIN}"),
            *(("--data", f"text={entry}") if entry else ()),
            check=False,
        ).stdout
