"""Starts the tutorial's playground, and prints shell commands that point a shell at it."""

import argparse
import os
import shlex
import sys
import tempfile
from pathlib import Path
from typing import Final

from scripts.practice_hosts import images
from swarmlet.errors import SwarmletError
from swarmlet.playground import machine
from swarmlet.playground.playground import Playground, PlaygroundOptions
from swarmlet.playground.progress import ConsoleStepReporter

DOMAIN: Final = "guestbook.test"
CHAT_PORT: Final = 8099

#: Variables that would send the tutorial's commands to another cluster or engine.
_UNSET: Final = "SWARMLET_HOST SWARMLET_CONTEXT SWARMLET_CREDENTIAL DOCKER_CONTEXT"


def prepare(playground: Playground) -> dict[str, str]:
    """Add the stand-ins to a playground with empty hosts, and return the shell's variables."""
    first, *_, spare = playground.status()
    docker = ["docker", "--host", f"unix://{first.engine_socket}"]
    with playground.progress.step("loaded images of Python and PostgreSQL"):
        with tempfile.TemporaryDirectory(dir=playground.layout.data_dir) as folder:
            archive = Path(folder) / "image.tar"
            archive.write_bytes(images.python_image())
            playground.load_image(archive, [first.name])
            archive.write_bytes(images.postgres_image())
            playground.load_image(archive)
        postgres_id = machine.run([*docker, "inspect", "--format={{.Id}}", images.POSTGRES]).strip()
    chat = ["python", "-c", Path(__file__).with_name("chat.py").read_text(), str(CHAT_PORT)]
    machine.run([*docker, "run", "-d", "--name=chat", "--network=host", images.PYTHON, *chat])

    home = playground.layout.data_dir / "home"  # keeps the user's own contexts out of the way
    home.mkdir()
    # The spare machine refuses connections until it has the cluster, and curl then tries the next.
    addresses = f"{spare.address},{first.address}"
    (home / ".curlrc").write_text(f"resolve = {DOMAIN}:443:{addresses}\nnoproxy = *\n")
    os.chown(home, int(os.environ.get("SUDO_UID", "0")), -1)
    return {
        "DOMAIN": DOMAIN,
        "BACKUPS": "/srv/backups/guestbook",
        "WEBHOOK": f"http://{first.address}:{CHAT_PORT}/",
        "DOCKER_HOST": f"ssh://root@{first.name}",
        "POSTGRES_IMAGE": postgres_id,  # no registry is needed for an image's ID
        **dict.fromkeys(("XDG_CONFIG_HOME", "XDG_STATE_HOME", "CURL_HOME"), str(home)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/practice", description=__doc__)
    parser.add_argument("--name", default="practice", help="name of the playground")
    name = parser.parse_args().name
    images.require_programs()
    options, progress = PlaygroundOptions(ssh=True), ConsoleStepReporter()
    playground = Playground.create(name, managers=4, workers=0, options=options, progress=progress)
    try:
        variables = prepare(playground)
    except BaseException:
        playground.down()
        raise
    programs = Path(sys.executable).parent
    path = os.pathsep.join(map(str, (playground.layout.ssh_dir / "bin", programs)))
    print(f'unset {_UNSET};\nexport PATH={shlex.quote(path)}:"$PATH";')
    for variable, value in variables.items():
        print(f"export {variable}={shlex.quote(value)};")
    print(
        "\nThe machines a, b, c and d are up, and empty. Continue with docs/tutorial.md:\n\n"
        "    cd examples/guestbook\n"
        "    swarmlet setup root@a\n\n"
        f"To remove them: sudo {programs}/swarmlet playground down --name {name}",
        file=sys.stderr,
    )


if __name__ == "__main__":
    try:
        main()
    except SwarmletError as error:
        sys.exit(f"error: {error.message}" + (f"\n  fix:  {error.advice}" if error.advice else ""))
