"""The client's commands import nothing that only Linux has."""

import ast
import subprocess
import sys
from pathlib import Path

import swarmlet

PACKAGE = Path(swarmlet.__file__).parent

#: Imports modules as on macOS. Libraries come first: they have code of their own for each system.
PROGRAM = r"""
import importlib, re, sys
import click, concurrent.futures, ctypes, jsonschema, msgspec, rich.console, ssl, subprocess
import sysconfig, tarfile, trio, urllib.request, uuid, yaml, zoneinfo
import errno, fcntl, os, resource, select, signal, socket, time

LINUX_ONLY = {
    os: "sched_[gs]etaffinity|pidfd_.*|memfd_create|eventfd.*|.*xattr|splice|unshare|setns|pipe2|"
    "fdatasync|posix_f.*|copy_file_range|getrandom|[gs]etres[ug]id|O_(PATH|TMPFILE|DIRECT|NOATIME)|"
    "CLONE_.*|MFD_.*|P_PIDFD",
    socket: "AF_(NETLINK|PACKET|VSOCK)|NETLINK_.*|SOCK_(CLOEXEC|NONBLOCK)|SCM_CREDENTIALS|"
    "SO_(PEERCRED|PASSCRED|MARK|BINDTODEVICE|PRIORITY|DOMAIN|PROTOCOL)|IP_TRANSPARENT|MSG_MORE|"
    "TCP_(KEEPIDLE|USER_TIMEOUT|CORK|QUICKACK|INFO)",
    select: "epoll|EPOLL.*|POLLRDHUP",
    signal: "pidfd_send_signal|SIG(PWR|RTMIN|RTMAX|POLL)|sigtimedwait|sigwaitinfo",
    time: "CLOCK_(BOOTTIME|TAI)",
    resource: "prlimit",
    fcntl: "F_[GS]ETPIPE_SZ|F_.*SEAL.*|FICLONE.*",
    errno: "ENOKEY|EREMOTEIO|ENONET|EUCLEAN|EBADFD",
}
for module, pattern in LINUX_ONLY.items():
    for name in [name for name in vars(module) if re.fullmatch(pattern, name)]:
        delattr(module, name)
sys.modules["spwd"] = sys.modules["ossaudiodev"] = None
sys.platform = "darwin"

def refuse_linux_files(event, arguments):
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise SystemExit(f"an import reads {arguments[0]}")
    if event == "ctypes.dlopen" and ".so" in str(arguments[0]):
        raise SystemExit(f"an import loads {arguments[0]}")

sys.addaudithook(refuse_linux_files)
for name in sys.argv[1:]:
    importlib.import_module(name)
"""


def _client_modules() -> set[str]:
    """The modules of the client's packages, and all that they import, also inside functions."""
    names: set[str] = set()
    for path in (p for part in ("cli", "client", "tui") for p in (PACKAGE / part).rglob("*.py")):
        names.add(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("swarmlet"):
                names |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return {n for n in names if (PACKAGE.parent / f"{n.replace('.', '/')}.py").exists()}


def test_all_client_modules_import_as_on_macos():
    modules = sorted(_client_modules())
    assert {"swarmlet.cli.machines.setup", "swarmlet.security.backups"} <= set(modules)
    command = [sys.executable, "-c", PROGRAM, *modules]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
