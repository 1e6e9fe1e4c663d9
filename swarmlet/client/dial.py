"""The addresses of a daemon's API (unix socket, TLS, ``ssh``), and the errors of reaching one."""

import errno
import http.client
import os
import shlex
import ssl
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.errors import NotAllowed, Unavailable
from swarmlet.runtime import systemd
from swarmlet.runtime.tls_socket import TlsSocket

#: Where the daemon listens unless told otherwise.
DEFAULT_SOCKET: Final = Path("/run/swarmlet/swarmlet.sock")

#: The command that ssh runs on the remote host to relay the daemon's socket.
REMOTE_COMMAND: Final = "dial-stdio"

#: ssh's variable that says whether it may ask for a password in a window.
ASKPASS: Final = "SSH_ASKPASS_REQUIRE"


class TlsAddress(NamedTuple):
    """A manager's API on TCP, and the directory of ca.pem, cert.pem and key.pem."""

    host: str
    port: int
    certs: Path

    def __str__(self) -> str:
        return f"tcp://{_bracket_ipv6(self.host)}:{self.port}"

    def context(self) -> ssl.SSLContext:
        """Build the client's context for mutual TLS. Raises CertificatesUnreadable."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.sslsocket_class = TlsSocket
        try:
            context.load_verify_locations(self.certs / "ca.pem")
            context.load_cert_chain(self.certs / "cert.pem", self.certs / "key.pem")
        except OSError as exc:  # ssl.SSLError is one
            raise CertificatesUnreadable(self.certs, exc.strerror or str(exc)) from exc
        return context


class SshAddress(NamedTuple):
    """A daemon's socket on a host that ``ssh`` reaches: ``[user@]host``, its port or 0.

    With ``sudo``, the user may open the socket only through sudo.
    """

    destination: str
    port: int = 0
    path: Path = DEFAULT_SOCKET
    sudo: bool = False

    def __str__(self) -> str:
        user, at_sign, host = self.destination.rpartition("@")
        port = f":{self.port}" if self.port else ""
        path = "" if self.path == DEFAULT_SOCKET else self.path
        sudo = "?sudo" if self.sudo else ""
        return f"ssh://{user}{at_sign}{_bracket_ipv6(host)}{port}{path}{sudo}"

    def ssh_command(self, remote_command: str, options: Sequence[str] = ()) -> list[str]:
        """Return the ``ssh`` command line for a command that the remote shell parses."""
        port = ["-p", str(self.port)] if self.port else []
        # A RemoteCommand in the user's configuration would exclude any other command.
        settings = ["-o", "ConnectTimeout=30", "-o", "RemoteCommand=none"]
        return ["ssh", "-T", *options, *settings, *port, "--", self.destination, remote_command]

    def command(self, options: Sequence[str] = ()) -> list[str]:
        """Return the ``ssh`` command line that relays the daemon's socket."""
        host = [] if self.path == DEFAULT_SOCKET else ["-H", f"unix://{self.path}"]
        sudo = ["sudo", "-n"] if self.sudo else []
        if os.environ.get(ASKPASS) == "never":
            # With nobody to ask, ssh tries empty passwords, for which servers ban an address.
            options = [*options, "-o", "BatchMode=yes"]
        return self.ssh_command(shlex.join([*sudo, "swarmlet", *host, REMOTE_COMMAND]), options)


def _bracket_ipv6(host: str) -> str:
    return f"[{host}]" if ":" in host else host


DaemonAddress = Path | TlsAddress | SshAddress


class CertificatesUnreadable(NotAllowed):
    code = "no-certificate"

    def __init__(self, certs: Path, why: str) -> None:
        super().__init__(
            f"ca.pem, cert.pem and key.pem in {certs} cannot be read",
            why=why,
            advice="set their folder with --certs; swarmlet client create creates these files",
        )


class DaemonUnreachable(Unavailable):
    """No daemon answers at an address. ``why`` is the operating system's reason in plain words."""

    code = "daemon-unreachable"

    def __init__(self, address: DaemonAddress, why: str) -> None:
        message = f"cannot reach the swarmlet daemon on {address}"
        super().__init__(message, why=why, advice=_connection_hint(address))


_TRY_AGAIN: Final = "try again, since the manager may be busy or the line slow"


class DaemonTimeout(DaemonUnreachable):
    def __init__(self, address: DaemonAddress, why: str) -> None:
        super().__init__(address, why)
        if isinstance(address, Path):
            restart = systemd.restart_command(
                installed=address == DEFAULT_SOCKET and systemd.is_installed()
            )
            self.advice = f"if it hangs, {restart} (containers continue)"
        else:
            self.advice = (
                f"{_TRY_AGAIN}; if it never answers, check that its machine is up, and that no "
                "firewall blocks its port"
            )


class MachineUnreachable(DaemonUnreachable):
    """No packet reaches a manager's machine, so nothing is known about its port."""

    def __init__(self, address: DaemonAddress, why: str) -> None:
        super().__init__(address, why)
        self.advice = (
            "if the manager is restarting, try again; else check that its machine is up, that you "
            "are in its network, and that no firewall blocks its port"
        )


_TRUNCATED: Final = "the connection ended in the middle of an answer"


class ResponseInterrupted(DaemonUnreachable):
    """A response was cut off: the daemon stopped, or is no longer a manager."""

    def __init__(self, address: DaemonAddress) -> None:
        super().__init__(address, _TRUNCATED)
        self.message = f"lost the connection to the swarmlet daemon on {address}"
        self.advice = "swarmlet node ls shows whether the node is up, and still a manager"


class CertificateRefused(DaemonUnreachable):
    """Something answers at a manager's port, but one side does not accept the other in TLS."""

    def __init__(self, address: DaemonAddress, why: str) -> None:
        super().__init__(address, why)
        self.advice = (
            "on a manager, swarmlet client ls shows whether your certificate has expired, or is "
            "void after ca --rotate; swarmlet client renew NAME makes a new one"
        )


class ManagerGone(DaemonUnreachable):
    """The daemon at one of several addresses is not an active manager; it may be locked."""

    def __init__(self, address: DaemonAddress) -> None:
        super().__init__(address, "it is not a manager")


class NoneReachable(DaemonUnreachable):
    def __init__(self, failed: dict[DaemonAddress, DaemonUnreachable]) -> None:
        addresses, errors = list(failed), list(failed.values())
        super().__init__(addresses[0], "; ".join(f"{p}: {e.why}" for p, e in failed.items()))
        self.message = f"cannot reach any of {len(addresses)} managers"
        # A host that answers without being a manager says least about what would help.
        refusals = [error for error in errors if isinstance(error, CertificateRefused)]
        timeouts = [error for error in errors if isinstance(error, DaemonTimeout)]
        absent = [error for error in errors if isinstance(error, MachineUnreachable)]
        self.advice = [*refusals, *timeouts, *absent, *errors][0].advice


class SocketDenied(NotAllowed):
    """The daemon's socket exists, but this user may not open it."""

    code = "socket-denied"
    why = "only root and the socket's group can open it, as it gives full control of the node"

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"you are not allowed to open {path}",
            advice="run the command with sudo, or as a member of the socket's group",
        )


@contextmanager
def connection_errors(address: DaemonAddress, timeout: float) -> Generator[None]:
    """Turn socket, TLS and HTTP errors into DaemonUnreachable, its subclasses or SocketDenied."""
    try:
        yield
    except TimeoutError as exc:
        raise DaemonTimeout(address, f"no answer within {timeout:g} s") from exc
    except (ConnectionResetError, BrokenPipeError) as exc:
        raise _hung_up(address) from exc
    except ssl.SSLError as exc:
        raise _tls_error(address, exc) from exc
    except PermissionError as exc:
        if isinstance(address, Path):
            raise SocketDenied(address) from exc
        raise DaemonUnreachable(address, failure_reason(exc)) from exc  # a firewall of this machine
    except ConnectionRefusedError as exc:
        raise DaemonUnreachable(address, _refusal_reason(address)) from exc
    except FileNotFoundError as exc:
        missing = (
            "there is no ssh on this machine"
            if isinstance(address, SshAddress)
            else failure_reason(exc)
        )
        raise DaemonUnreachable(address, missing) from exc
    except http.client.IncompleteRead as exc:
        raise ResponseInterrupted(address) from exc
    except (OSError, http.client.HTTPException) as exc:
        if isinstance(exc, OSError) and exc.errno in _NO_ROUTE:
            raise MachineUnreachable(address, failure_reason(exc)) from exc
        raise DaemonUnreachable(address, failure_reason(exc)) from exc


_NO_ROUTE: Final = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN)

_REASONS: Final = {
    errno.ENOENT: "the socket does not exist: the daemon does not run, or it uses another socket",
    errno.ENOTDIR: "a part of this path is a file, not a directory",
    errno.ENOTSOCK: "this is a file, not a socket",
}


def failure_reason(exc: Exception) -> str:
    if isinstance(exc, OSError):
        return _REASONS.get(exc.errno or 0, exc.strerror or str(exc) or type(exc).__name__)
    return f"the answer is not HTTP ({type(exc).__name__})"


def _connection_hint(address: DaemonAddress) -> str:
    match address:
        case TlsAddress():
            return (
                "if the manager is restarting, try again; if it was demoted or removed, use the "
                "address of another one; else run swarmlet update --remote-access on a manager, "
                "and open the port in all firewalls"
            )
        case SshAddress():
            return (
                "if the machine is restarting, try again; else check that this works without a "
                f"prompt: ssh {address.destination} swarmlet version; if only swarmlet fails "
                "there, swarmlet upgrade repairs it; for lost machines, see docs/recovery.md"
            )
        case _:
            # Any other socket belongs to a playground, or to a daemon that was started by hand.
            start = systemd.start_command() if address == DEFAULT_SOCKET else "start it"
            return f"{start}, or set its socket with -H unix://PATH"


def _refusal_reason(address: DaemonAddress) -> str:
    if isinstance(address, TlsAddress):
        return "no program listens on that port"
    return "no program listens on this socket: the daemon ended without removing it"


def _hung_up(address: DaemonAddress) -> DaemonUnreachable:
    closed = "it closed the connection without an answer"
    if isinstance(address, TlsAddress):
        # A manager closes the connection in the same way in all these cases.
        reason = "it is busy, it is not a manager, or your certificate is not valid for its cluster"
        error = CertificateRefused(address, f"{closed}: {reason}")
        error.advice = f"{_TRY_AGAIN}; if that never helps: {error.advice}"
        return error
    return DaemonUnreachable(address, f"{closed}: it was stopped, or it crashed")


#: OpenSSL's codes for a certificate that lacks the host name, or the IP address.
_OTHER_NAME: Final = (62, 64)


def _tls_error(address: DaemonAddress, exc: ssl.SSLError) -> DaemonUnreachable:
    if isinstance(exc, ssl.SSLEOFError):
        cut_off = DaemonUnreachable(address, _TRUNCATED)
        cut_off.advice = _TRY_AGAIN  # the port is open, so remote access is on
        return cut_off
    if not isinstance(exc, ssl.SSLCertVerificationError):
        is_alert = "ALERT" in str(exc.reason)  # else the other side may not speak TLS
        kind = CertificateRefused if is_alert else DaemonUnreachable
        return kind(address, f"the TLS handshake failed: {exc.reason or exc}")
    why = f"it has no valid certificate of a manager of this cluster: {exc.verify_message}"
    error = CertificateRefused(address, why)
    if exc.verify_code in _OTHER_NAME:
        error.advice = "use its advertised address, or add this name: swarmlet update --api-names"
    return error
