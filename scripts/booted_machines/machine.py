"""A machine under QEMU, with 1 GB of memory and one processor."""

import re
import select
import shutil
import signal
from io import FileIO
from pathlib import Path
from typing import Final

from scripts.booted_machines import steps
from scripts.booted_machines.folder import Folder
from scripts.booted_machines.network import MACHINES, NETWORKS, PUBLIC
from swarmlet.runtime.system_calls import pidfd_open, pidfd_send_signal

#: The second line spares an emulated processor work, and keeps the kernel trusting its clock.
#: The third keeps the kernel from using cmpxchg16b: under QEMU 7.2 it has panicked right after one,
#: with a pointer in its flags register. The processor must keep the instruction, for HAProxy.
_KERNEL_OPTIONS: Final = (
    "root=/dev/vda rw console=ttyS0 loglevel=4 net.ifnames=0 "
    "mitigations=off cryptomgr.notests no_timer_check tsc=reliable "
    "clearcpuid=cx16"
)

_SSH_CONFIG: Final = """\
Host *
  User root
  IdentityFile "{folder.key}"
  UserKnownHostsFile "{folder.run}/known_hosts"
  StrictHostKeyChecking accept-new
  BatchMode yes
  LogLevel error
  ConnectTimeout 60
  ServerAliveInterval 60
  StreamLocalBindUnlink yes
  # The default takes an emulated processor seconds.
  KexAlgorithms curve25519-sha256
"""

_VERSIONS: Final = """
echo Debian $(cat /etc/debian_version); uname -sr; systemctl --version | grep -o '^systemd [0-9]*'
dockerd --version | cut -d , -f 1; nft --version | cut -d ' ' -f 1,2
"""


def has_kvm() -> bool:
    """Whether the processor can run machines. /dev/kvm may exist although it cannot."""
    has_flag = re.search(r"\b(vmx|svm)\b", Path("/proc/cpuinfo").read_text())
    return bool(has_flag) and Path("/dev/kvm").exists()


def write_ssh_command(folder: Folder) -> None:
    """Put an ``ssh`` into the run's folder that knows the machines by their names."""
    hosts = "".join(f"Host {name}\n  HostName {PUBLIC.address(name)}\n" for name in MACHINES)
    (folder.run / "ssh_config").write_text(hosts + _SSH_CONFIG.format(folder=folder))
    command = folder.run / "ssh"
    command.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F "$0_config" "$@"\n')
    command.chmod(0o755)


class Machine:
    def __init__(self, folder: Folder, name: str) -> None:
        self.name = name
        self.address = PUBLIC.address(name)
        self._folder = folder
        self._disk = folder.run / f"{name}.qcow2"
        self._pid_file = folder.run / f"{name}.pid"

    def switch_on(self) -> None:
        folder = self._folder
        if not self._disk.exists():
            base = ["-F", "raw", "-b", str(folder.disk)]
            steps.run("qemu-img", "create", "-f", "qcow2", *base, str(self._disk))
        command = ["qemu-system-x86_64", "-m", "1024", "-nodefaults", "-display", "none"]
        command += ["-accel", "kvm", "-cpu", "host"] if has_kvm() else ["-accel", "tcg"]
        command += ["-daemonize", "-pidfile", str(self._pid_file)]
        command += ["-kernel", str(folder.system / "vmlinuz")]
        command += ["-initrd", str(folder.system / "initrd.img")]
        command += ["-append", f"{_KERNEL_OPTIONS} systemd.hostname={self.name}"]
        command += ["-drive", f"file={self._disk},if=virtio", "-device", "virtio-rng-pci"]
        command += ["-chardev", f"file,id=console,append=on,path={folder.run}/{self.name}.console"]
        command += ["-serial", "chardev:console"]
        for network in NETWORKS:
            tap = f"tap,id={network.name},ifname={network.tap(self.name)},script=no,downscript=no"
            card = f"virtio-net-pci,netdev={network.name},mac={network.mac(self.name)},romfile="
            command += ["-netdev", tap, "-device", card]
        steps.run(*command)

    def cut_power(self) -> None:
        """Kill QEMU, which loses all that the machine's kernel has not written to the disk."""
        with FileIO(pidfd_open(int(self._pid_file.read_text()))) as process:
            pidfd_send_signal(process.fileno(), signal.SIGKILL)
            select.select([process], [], [])

    def run(self, script: str, stdin: str = "") -> str:
        """Run a shell command as root, and return its output. Raises StepFailed."""
        return steps.run(str(self._folder.run / "ssh"), self.name, script, stdin=stdin)

    def boot_id(self) -> str:
        return self.run("cat /proc/sys/kernel/random/boot_id")

    def reboot(self) -> str:
        """Begin a plain reboot. Returns the ID of the boot that ends."""
        boot_id = self.boot_id()
        # The timer lets ssh end before sshd does.
        self.run("systemd-run --on-active=2 --timer-property=AccuracySec=1 reboot")
        return boot_id

    def wait_for_boot(self, after: str = "") -> None:
        """Wait until systemd has finished a boot whose ID is not ``after``."""
        steps.wait_until(f"{self.name} has booted", lambda: self.boot_id() != after)
        self.run("systemctl is-system-running --wait || true")  # the trials find what has failed
        steps.say(f"{self.name} has booted")

    def describe(self) -> str:
        return ", ".join(self.run(_VERSIONS).splitlines())

    def save_journal(self) -> None:
        journal = self.run("journalctl --no-pager --output=short-precise")
        (self._folder.run / f"{self.name}.journal").write_text(journal)
