"""An ssh session by the system's ``ssh``: it starts a root shell, which then execs a program."""

import os
import select
import shlex
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.cli import contexts
from swarmlet.cli.errors import BadValue, CliError
from swarmlet.client.dial import SshAddress

#: Begins each line of the protocol. Banners and startup files print other lines.
MARK: Final = "@swarmlet@"

#: Seconds for a login, and for a shell's answer.
_LOGIN_WITHIN: Final = 60.0

#: Seconds for the remote side to clean up after its input has ended.
_EXIT_WITHIN: Final = 15.0

#: Only the end of other output is kept, for error messages.
_KEPT_BYTES: Final = 1 << 20

_OPTIONS: Final = ("BatchMode=yes", "ServerAliveInterval=15", "ClearAllForwardings=yes")

#: The login shell parses only the word ``sh``, so it may be fish or csh.
_BECOME_ROOT: Final = f"""
if [ "$(id -u)" = 0 ]; then printf '\\n{MARK} root\\n'
elif sudo -n true; then exec sudo -n sh -c 'printf "\\n{MARK} sudo\\n"; exec sh'
else printf '\\n{MARK} denied\\n'; fi
"""


class LoginFailed(CliError):
    """ssh cannot log in to a machine as root or with sudo, or has lost the connection."""

    code, exit_status = "ssh-failed", 6


class HostKeyUnknown(LoginFailed):
    """The user has not yet accepted a machine's host key."""


def parse_destination(text: str) -> SshAddress:
    """Parse ``[USER@]HOST[:PORT]``, with or without ``ssh://``. Raises BadValue."""
    try:
        address = contexts.parse_host(f"ssh://{text.removeprefix('ssh://')}", Path())
    except BadValue:
        address = None
    if not isinstance(address, SshAddress) or address.destination.startswith("-"):
        raise BadValue(
            f"cannot use the machine {text!r}",
            advice="use USER@HOST, ssh://USER@HOST:PORT, or a name from ~/.ssh/config",
        )
    return address


def login_name(address: SshAddress) -> str:
    """Format an address for messages: ``root@a``, or ``ssh://root@a:2222``."""
    return (
        str(SshAddress(address.destination, address.port)) if address.port else address.destination
    )


def ask_for_host_key(address: SshAddress, options: Sequence[str] = ()) -> None:
    """Let ssh show a machine's host key on the terminal, and save it if the user accepts it."""
    command = address.ssh_command("true", [*options, "-o", "NumberOfPasswordPrompts=0"])
    subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=False)  # noqa: S603


def explain_failure(name: str, output: str) -> LoginFailed:
    why = last_line(output)
    if "IDENTIFICATION HAS CHANGED" in output:
        return LoginFailed(
            f"the host key of {name} has changed",
            why="the machine was installed anew, or another machine answers in its place",
            advice=f"ssh {name} shows both keys, and how to remove the old one",
        )
    if "Host key verification failed" in output:
        return HostKeyUnknown(
            f"the host key of {name} is unknown",
            advice=f"log in once, and accept the key if its fingerprint is right: ssh {name}",
        )
    if "Permission denied (" in output or "Too many authentication failures" in output:
        return LoginFailed(
            f"{name} accepts none of your ssh keys, and swarmlet does not ask for passwords",
            why=why,
            advice=f"install your key with ssh-copy-id {name}; if it has a passphrase, run ssh-add",
        )
    return LoginFailed(
        f"cannot run commands on {name}", why=why, advice=f"check that this works: ssh {name} true"
    )


def last_line(output: str) -> str:
    return next((line.strip() for line in reversed(output.splitlines()) if line.strip()), "")


class SshSession:
    """A running ``ssh`` with a root shell. All methods raise LoginFailed if it ends or hangs."""

    def __init__(self, address: SshAddress, options: Sequence[str] = ()) -> None:
        self.name = login_name(address)
        self.uses_sudo = False
        self._buffer = b""
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115 - close() closes it
        settings = [word for option in _OPTIONS for word in ("-o", option)]
        try:
            self._ssh = subprocess.Popen(  # noqa: S603 - the user's own host, after "--"
                address.ssh_command("sh", [*options, *settings]),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._stderr,
                bufsize=0,
                start_new_session=True,
            )
        except FileNotFoundError as exc:
            self._stderr.close()
            raise LoginFailed("there is no ssh on this machine", advice="install OpenSSH") from exc
        assert self._ssh.stdin is not None
        assert self._ssh.stdout is not None
        self._input, self._output = self._ssh.stdin, self._ssh.stdout

    def become_root(self) -> None:
        """Wait for the login, and switch to root with sudo if the user is another."""
        self.send(_BECOME_ROOT.encode())
        answer, _ = self.receive(_LOGIN_WITHIN)
        if answer == "denied":
            raise LoginFailed(
                f"{self.name} is not root, and cannot use sudo without a password",
                why=last_line(self._errors()),
                advice="log in as root, or put 'USER ALL=(ALL) NOPASSWD: ALL' into a file in "
                "/etc/sudoers.d there",
            )
        self.uses_sudo = answer == "sudo"

    def run_bash(
        self, script: str, within: float = _LOGIN_WITHIN, text: str = ""
    ) -> tuple[int, str]:
        """Run a script in bash; returns its exit status and its output.

        ``text`` is its input. That is in no process's arguments, since the shell itself prints it.
        """
        command = f"printf %s {shlex.quote(text)} | bash -c {shlex.quote(script)} 2>&1"
        command += f"; printf '\\n{MARK} %s\\n' $?\n"
        self.send(command.encode())
        status, output = self.receive(within)
        return int(status), output

    def replace_shell(self, command: Sequence[str]) -> None:
        """Run a program in place of the shell. Wait for its first line before sending more."""
        self.send(f"cd /; umask 022; exec {shlex.join(command)}\n".encode())

    def send(self, data: bytes) -> None:
        """Write to the remote program. If ssh has ended, the next ``receive`` reports why."""
        rest = memoryview(data)
        with suppress(OSError, ValueError):
            while rest:
                rest = rest[self._input.write(rest) :]

    def receive(self, within: float) -> tuple[str, str]:
        """Return the next line of the protocol, and the other output before it."""
        deadline = time.monotonic() + within
        while True:
            before, mark, after = self._buffer.partition(f"{MARK} ".encode())
            if b"\n" in after:
                line, _, self._buffer = after.partition(b"\n")
                return line.decode(errors="replace"), before.decode(errors="replace")
            self._buffer = before[-_KEPT_BYTES:] + mark + after
            remaining = deadline - time.monotonic()
            if remaining <= 0 or not select.select([self._output], [], [], remaining)[0]:
                raise LoginFailed(
                    f"{self.name} has not answered for {within:g} s",
                    why=last_line(self._errors()),
                    advice=f"check that this works without a prompt: ssh {self.name} true",
                )
            data = os.read(self._output.fileno(), 1 << 16)
            if not data:
                with suppress(subprocess.TimeoutExpired):
                    self._ssh.wait(_EXIT_WITHIN)
                printed = self._buffer.decode(errors="replace")
                raise explain_failure(self.name, f"{printed}\n{self._errors()}")
            self._buffer += data

    def _errors(self) -> str:
        return os.pread(self._stderr.fileno(), _KEPT_BYTES, 0).decode(errors="replace")

    def close(self, *, wait: bool = True) -> None:
        """End the session. With ``wait``, the remote program may exit first."""
        self._input.close()  # at this, the remote program cleans up and exits
        with suppress(subprocess.TimeoutExpired):
            self._ssh.wait(_EXIT_WITHIN if wait else 0)
        self._ssh.terminate()
        self._ssh.wait()
        self._output.close()
        self._stderr.close()
