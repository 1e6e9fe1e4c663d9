"""Which of the system's packages has a program, and the command that installs it."""

import shutil
from collections.abc import Iterable
from typing import Final

APT: Final = "apt-get"
DNF: Final = "dnf"

#: By program: the package of Debian and Ubuntu, and that of Rocky and Alma.
_PACKAGES: Final = {
    "bzip2": ("bzip2", "bzip2"),
    "containerd": ("containerd", "containerd.io"),
    "dockerd": ("docker.io", "docker-ce"),
    "gzip": ("gzip", "gzip"),
    "haproxy": ("haproxy", "haproxy"),
    "ip": ("iproute2", "iproute"),
    "iptables": ("iptables", "iptables-nft"),
    "nft": ("nftables", "nftables"),
    "nsenter": ("util-linux", "util-linux"),
    "restic": ("restic", "restic"),
    "rsync": ("rsync", "rsync"),
    "setsid": ("util-linux", "util-linux"),
    "ssh": ("openssh-client", "openssh-clients"),
    "ssh-keygen": ("openssh-client", "openssh"),
    "sshd": ("openssh-server", "openssh-server"),
    "systemctl": ("systemd", "systemd"),
    "unshare": ("util-linux", "util-linux"),
    "wg": ("wireguard-tools", "wireguard-tools"),
    "wireguard-go": ("wireguard-go", "kernel-modules"),  # Rocky and Alma have only the module
    "xz": ("xz-utils", "xz"),
    "zstd": ("zstd", "zstd"),
}


def detect_package_manager() -> str:
    return DNF if shutil.which(DNF) and not shutil.which(APT) else APT


def install_command(programs: Iterable[str], package_manager: str) -> str:
    names = dict.fromkeys(_package_of(program, package_manager) for program in programs)
    needs_epel = package_manager == DNF and "restic" in names
    first = "sudo dnf install epel-release && " if needs_epel else ""
    return f"{first}sudo {package_manager} install {' '.join(names)}"


def _package_of(program: str, package_manager: str) -> str:
    apt_package, dnf_package = _PACKAGES[program]
    return dnf_package if package_manager == DNF else apt_package
