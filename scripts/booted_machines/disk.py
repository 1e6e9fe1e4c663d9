"""Makes the disk that both machines start from: Debian, a login, and the checkout's program."""

import shutil
import subprocess
from pathlib import Path
from typing import Final

from scripts.booted_machines import network
from scripts.booted_machines.folder import Folder
from swarmlet.cli.machines import bundle
from swarmlet.cli.machines.core.facts import PythonPlatform
from swarmlet.cli.machines.remote import unpack
from swarmlet.runtime.systemd import VERSIONS

_PLATFORM: Final = PythonPlatform(python="3.13", architecture="x86_64", libc="glibc 2.41")

_SETTINGS: Final = {
    # Linux writes its cache back after 30 s, which on a slow machine would hide a missing fsync.
    "etc/fstab": "/dev/vda / ext4 commit=3600 0 1\n",
    "etc/sysctl.d/late-writeback.conf": "vm.dirty_expire_centisecs = 360000\n",
    "etc/swarmlet/swarmletd.toml": 'default_acme_directory = "internal"\n',
}

_UNPACK: Final = "unpack.install(sys.stdin.buffer.read(), unpack.Path(sys.argv[1]))"


def make(folder: Folder) -> None:
    """Make the system unless an earlier run did, and a new disk of it."""
    if not folder.system_is_complete.exists():
        shutil.rmtree(folder.system, ignore_errors=True)
        subprocess.run([Path(__file__).with_name("system.sh"), folder.system], check=True)
        folder.system_is_complete.touch()
    print("putting this checkout on the machines' disk …", flush=True)
    shutil.rmtree(folder.run, ignore_errors=True)
    folder.run.mkdir()
    _write_settings(folder)
    _install_program(folder.system)
    command = ["mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", str(folder.system)]
    subprocess.run([*command, folder.disk, "8G"], stdout=subprocess.DEVNULL, check=True)


def _write_settings(folder: Folder) -> None:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder.key], check=True)
    login = {"root/.ssh/authorized_keys": folder.key.with_suffix(".pub").read_text()}
    for name, text in (_SETTINGS | login | network.settings_files()).items():
        path = folder.system / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o644)


def _install_program(system: Path) -> None:
    """Take the step of ``setup`` that unpacks and compiles, which is very slow under emulation."""
    build = bundle.read_build()
    target = VERSIONS / f"{build.version}-{build.digest}-py{_PLATFORM.python}"
    shutil.rmtree(system / VERSIONS.relative_to("/"), ignore_errors=True)
    script = Path(shutil.copy(unpack.__file__, system))
    python = ["/usr/bin/python3", "-B", "-c", f"import sys, unpack; {_UNPACK}", str(target)]
    command = ["unshare", f"--root={system}", *python]
    subprocess.run(command, input=bundle.pack(_PLATFORM), env={"PATH": "/usr/bin"}, check=True)
    script.unlink()
