"""What a laptop needs to reach the hosts of a playground by ssh."""

import getpass
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from swarmlet.errors import SwarmletError
from swarmlet.playground.playground import Playground

_SSH_PORT: Final = 2222


def require_programs(*programs: str) -> None:
    for program in (*programs, "sshd"):
        if shutil.which(program) is None:
            raise SwarmletError(f"needs {program}: scripts/install --test")


def url(address: str) -> str:
    return f"ssh://{getpass.getuser()}@{address}:{_SSH_PORT}"


@contextmanager
def reachable_by_ssh(playground: Playground, hosts: Sequence[str], folder: Path) -> Iterator[Path]:
    """Run sshd on hosts. Yields a folder for the laptop's PATH, with an ssh that has their key.

    That ssh puts the variable ``SSH_OPTIONS`` before its caller's options, which it so overrides.
    """
    key, programs = folder / "key", folder / "bin"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    programs.mkdir()
    settings = f"$SSH_OPTIONS -F /dev/null -i {key} -o StrictHostKeyChecking=no -o LogLevel=ERROR"
    script = f'exec {shutil.which("ssh")} {settings} -o UserKnownHostsFile=/dev/null "$@"'
    (programs / "ssh").write_text(f"#!/bin/sh\n{script}\n")
    (programs / "ssh").chmod(0o755)
    with ExitStack() as servers:
        for host in hosts:
            server = servers.enter_context(_start_sshd(playground, host, key))
            servers.callback(server.terminate)
        yield programs


def _start_sshd(playground: Playground, host: str, key: Path) -> subprocess.Popen[bytes]:
    layout = playground.layout.host(host)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    sockets = f"SWARMLET_HOST=unix://{layout.socket} DOCKER_HOST=unix://{layout.engine_socket}"
    settings = (
        *(f"HostKey={key}", f"AuthorizedKeysFile={key}.pub", f"Port={_SSH_PORT}"),
        *("StrictModes=no", "PidFile=none", "UsePAM=no", f"SetEnv=PATH={path} {sockets}"),
    )
    Path("/run/sshd").mkdir(exist_ok=True)
    words = [f"-o{setting}" for setting in settings]
    sshd = (str(shutil.which("sshd")), "-D", "-f", "/dev/null", *words)
    command, environment = playground.command_on(host, sshd)
    return subprocess.Popen(command, env=environment)
