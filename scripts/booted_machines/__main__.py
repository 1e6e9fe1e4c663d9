"""Makes the machines' disk, then runs the trials in namespaces of their own."""

import argparse
import fcntl
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from scripts.booted_machines import disk
from scripts.booted_machines.folder import Folder
from scripts.booted_machines.trials import TRIALS

#: Debian's package for each program that this machine needs.
_PACKAGES: Final = {
    "debootstrap": "debootstrap",
    "qemu-system-x86_64": "qemu-system-x86",
    "qemu-img": "qemu-utils",
    "mke2fs": "e2fsprogs",
    "ssh": "openssh-client",
    "ip": "iproute2",
    "curl": "curl",
    "/bin/busybox": "busybox-static",
}

#: No packet leaves these namespaces. However this process ends, the kernel ends all in them.
_ISOLATED: Final = "setpriv --pdeathsig=KILL unshare --net --pid --mount-proc --kill-child"


def _parse_arguments() -> tuple[Folder, list[str]]:
    claims = (f"  {name:<16}{trial.__doc__}" for name, trial in TRIALS.items())
    parser = argparse.ArgumentParser(
        prog="sudo scripts/booted-machines",
        description="Boot two machines under QEMU, set up this checkout, and run trials.\n"
        "The exit status is 0 if all verdicts are RIGHT.",
        epilog="\n".join(["trials:", *claims]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("folder", type=Path, help="keeps the system between runs, and the logs")
    parser.add_argument(
        "trial", nargs="*", default=[], help="default: all; one that is named again is repeated"
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.trial) - TRIALS.keys():
        parser.error(f"there is no trial {min(unknown)}; choose from {', '.join(TRIALS)}")
    if os.geteuid() != 0 or platform.machine() != "x86_64" or not shutil.which("apt-get"):
        parser.error("this needs root, on Debian for x86-64")
    return Folder(arguments.folder.resolve()), arguments.trial or list(TRIALS)


def _install_programs() -> None:
    if missing := [package for program, package in _PACKAGES.items() if not shutil.which(program)]:
        subprocess.run(["apt-get", "update", "-qq"], check=True)
        subprocess.run(
            ["apt-get", "install", "-y", "--no-install-recommends", *missing], check=True
        )


def main() -> None:
    folder, names = _parse_arguments()
    folder.claim()
    with folder.lock.open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"error: another run uses {folder.path}; wait for it, or name another folder")
        _install_programs()
        disk.make(folder)
        run = [sys.executable, "-P", "-m", "scripts.booted_machines.run", str(folder.path), *names]
        sys.exit(subprocess.run([*_ISOLATED.split(), *run], check=False).returncode)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed; the lines above say why")
    except KeyboardInterrupt:
        sys.exit(130)
