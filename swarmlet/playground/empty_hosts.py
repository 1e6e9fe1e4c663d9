"""Hosts for ``swarmlet setup``: systemd, sshd and a Docker Engine, and nothing of swarmlet.

A host's root is an overlay of this machine's. So it has the machine's programs, and all that it
writes stays in the playground's folder.
"""

import json
import os
import re
import shlex
import shutil
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.playground import api_calls, cgroups, machine, provision, state
from swarmlet.playground.layout import HostLayout, PlaygroundLayout
from swarmlet.playground.state import HostRecord, PlaygroundRecord

SYSTEMD: Final = "/lib/systemd/systemd"

#: The programs that such hosts need, beside those of every playground.
PROGRAMS: Final = ("sshd", "ssh", "ssh-keygen", "systemctl")

#: From this version on, systemd does not start beside the hierarchies of cgroup v1.
_ONLY_CGROUP_V2: Final = 258

#: The folders that are empty on a new host.
_EMPTY: Final = (
    *("etc/docker", "etc/ssh", "etc/swarmlet", "etc/systemd/system", "home", "opt", "root"),
    *("tmp", "usr/local", "var/lib/swarmlet-playground", "var/log", "var/tmp"),
    # The units of a boot would set this machine's clock, devices and kernel settings.
    *(
        f"usr/lib/systemd/system/{target}.target.wants"
        for target in ("sysinit", "local-fs", "sockets", "timers", "multi-user")
    ),
)

#: Runs as process 1 of a host. Arguments: its data folder, its /run, its name, its system, then
#: the options of mount for each cgroup hierarchy. Only the network's settings can be written.
_BOOT: Final = f"""
set -e
data=$1 run=$2 system=$4; hostname "$3"; shift 4
rm -rf "$data/work/work"  # left by "volatile", with which a host's sync spares the machine's disk
mount -t overlay overlay -o "lowerdir=$system,upperdir=$data/files,workdir=$data/work" \
  -o volatile "$data/root"
cd "$data/root"
for folder in docker containerd; do
  mkdir -p "$data/$folder" var/lib/$folder; mount --bind "$data/$folder" var/lib/$folder
done
mkdir -p "$data/../shared-backups" srv/backups; mount --bind "$data/../shared-backups" srv/backups
mount --bind "$run" run
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net; mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs dev; mkdir dev/pts dev/net
for device in null zero full random urandom tty net/tun; do cp -a /dev/$device dev/$device; done
mount -t devpts -o newinstance,ptmxmode=666,gid=5 devpts dev/pts; ln -s pts/ptmx dev/ptmx
for options; do mount -o X-mount.mkdir $options; done
if [ ! -d "$data/booted" ]; then
  rm -rf var/lib/swarmlet usr/bin/swarmlet usr/sbin/policy-rc.d etc/sysctl.d/99-swarmlet.conf
  mkdir "$data/booted"
fi
pivot_root . mnt; umount -l /mnt; mount --make-rshared /
exec env -i container=swarmlet {SYSTEMD} --unit=multi-user.target
"""

#: Joins the cgroups whose folders come before ``--``, and runs the command after it.
_JOIN: Final = (
    'while [ "$1" != -- ]; do echo $$ > "$1/cgroup.procs" || exit; shift; done; shift; exec "$@"'
)

_SSHD_UNIT: Final = """\
[Service]
ExecStart={sshd} -D -e
ExecReload=kill -HUP $MAINPID
RuntimeDirectory=sshd
KillMode=process
"""

_SSHD_CONFIG: Final = """\
HostKey /etc/ssh/ssh_host_ed25519_key
PasswordAuthentication no
KbdInteractiveAuthentication no
Subsystem sftp internal-sftp
"""


def write_client_files(layout: PlaygroundLayout, record: PlaygroundRecord) -> None:
    """Create the hosts' keys, and an ``ssh`` command that has their addresses and logs in."""
    folder = layout.ssh_dir
    (folder / "bin").mkdir(parents=True)
    for name in ("key", *(f"host-{host.name}" for host in record.hosts)):
        machine.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(folder / name)])
    write_client_config(layout, record)
    program = shlex.join([_system_ssh(layout), "-F", str(folder / "config")])
    (folder / "bin/ssh").write_text(f'#!/bin/sh\nexec {program} "$@"\n')
    (folder / "bin/ssh").chmod(0o755)
    # The user who ran sudo runs swarmlet setup without it.
    os.chown(folder / "key", int(os.environ.get("SUDO_UID", "0")), -1)


def _system_ssh(layout: PlaygroundLayout) -> str:
    """Return the path of the system's ``ssh``, skipping the playgrounds' wrappers in PATH."""
    folders = [f for f in os.get_exec_path() if not Path(f).is_relative_to(layout.roots.data)]
    return shutil.which("ssh", path=os.pathsep.join(folders)) or "/usr/bin/ssh"


def write_client_config(layout: PlaygroundLayout, record: PlaygroundRecord) -> None:
    """Write the ssh configuration for the hosts. Other hosts keep the user's configuration."""
    folder = layout.ssh_dir
    names = [name for host in record.hosts for name in (host.name, host.address)]
    lines = [f"Host {host.name}\n  HostName {host.address}" for host in record.hosts]
    lines += [
        f"Host {' '.join(names)}\n  User root\n  IdentitiesOnly yes",
        f'  IdentityFile "{folder}/key"\n  UserKnownHostsFile "{folder}/known_hosts"',
        f"Host * {' '.join(f'!{name}' for name in names)}",
        "  Include ~/.ssh/config /etc/ssh/ssh_config\n",
    ]
    (folder / "config").write_text("\n".join(lines))
    keys = (f"{h.address} {(folder / f'host-{h.name}.pub').read_text()}" for h in record.hosts)
    (folder / "known_hosts").write_text("".join(keys))


def boot(
    layout: PlaygroundLayout, record: PlaygroundRecord, host: HostRecord, system: str = "/"
) -> None:
    """Start a host's systemd in namespaces of its own, and wait until its sshd answers.

    ``system`` is the root folder that the host's files begin as. With this machine's own, ``/``,
    the host comes with an engine, and this also waits for that. Any other system has none yet.
    """
    paths = layout.host(host.name)
    if not (paths.data_dir / "files").exists():
        _write_files(layout, record, paths)
    provision.make_run_dir(paths)
    paths.socket.symlink_to("swarmlet/swarmlet.sock")
    folders = cgroups.delegate(paths.processes_cgroup)
    argv = ["sh", "-c", _JOIN, "sh", *map(str, folders), "--"]
    argv += ["nsenter", f"--net=/run/netns/{paths.netns}", "--"]
    argv += ["unshare", "--uts", "--mount", "--ipc", "--cgroup", "--pid", "--fork", "--"]
    argv += ["sh", "-c", _BOOT, "sh", str(paths.data_dir), str(paths.run_dir), host.name, system]
    environ = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    machine.launch(
        [*argv, *_cgroup_mounts(system)], log=paths.engine_log, env=environ, cwd=Path("/")
    )

    def is_up() -> bool:
        return (system != "/" or api_calls.ping(paths.engine_socket)) and _has_sshd(host.address)

    def is_off() -> bool:
        return machine.is_written(paths.engine_log) and not cgroups.list_pids(paths.cgroup)

    provision.wait_until(provision.ENGINE_WITHIN, lambda: is_up() or is_off())
    if not is_up():
        raise provision.StartupFailed(
            "Docker Engine or sshd", host.name, paths.engine_socket, paths.engine_log
        )


def _has_sshd(address: str) -> bool:
    with suppress(OSError), socket.create_connection((address, 22), timeout=5) as connection:
        return connection.recv(4) == b"SSH-"
    return False


def _cgroup_mounts(system: str) -> list[str]:
    """Return the arguments of ``mount`` that give a host the hierarchies of this machine."""
    if _systemd_version(system) >= _ONLY_CGROUP_V2:
        return ["-t cgroup2 cgroup2 ./sys/fs/cgroup"]
    mounts: list[str] = []
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, folder, kind, options, *_ = line.split()
        if Path(folder).is_relative_to("/sys/fs/cgroup"):
            mounts.append(f"-t {kind} -o rw,{options.partition(',')[2]} {kind} .{folder}")
    return mounts


def _systemd_version(system: str) -> int:
    """The version of a system's systemd, from the name of its library; 0 if it is not found."""
    libraries = Path(system).glob("usr/lib/*/systemd/libsystemd-shared-*")
    return max((int(re.findall(r"\d+", path.name)[0]) for path in libraries), default=0)


def _write_files(layout: PlaygroundLayout, record: PlaygroundRecord, paths: HostLayout) -> None:
    """Create the files in which a new host differs from this machine."""
    root = paths.data_dir / "files"
    for folder in (paths.data_dir / "work", paths.data_dir / "root", *(root / n for n in _EMPTY)):
        folder.mkdir(parents=True)
    for name in _EMPTY:
        os.setxattr(root / name, "trusted.overlay.opaque", b"y")
    engine = {"insecure-registries": record.networks}
    files = {
        "etc/docker/daemon.json": json.dumps(engine),
        "etc/fstab": "",
        "etc/hostname": f"{paths.name}\n",
        "etc/hosts": f"127.0.0.1 localhost\n127.0.1.1 {paths.name}\n",
        "etc/machine-id": f"{os.urandom(16).hex()}\n",
        "etc/resolv.conf": layout.resolv_conf.read_text(),
        "etc/shadow": "root:*:::::::\n",
        "etc/ssh/ssh_host_ed25519_key": (layout.ssh_dir / f"host-{paths.name}").read_text(),
        "etc/ssh/sshd_config": _SSHD_CONFIG,
        "etc/systemd/system/ssh.service": _SSHD_UNIT.format(sshd=shutil.which("sshd")),
        # No public CA, as on every playground.
        "etc/systemd/system.conf.d/playground.conf": (
            "[Manager]\nDefaultEnvironment=SWARMLET_DEFAULT_ACME_DIRECTORY=internal\n"
        ),
        "etc/systemd/system/multi-user.target.d/playground.conf": (
            "[Unit]\nWants=systemd-journald.service ssh.service docker.service\n"
        ),
        "root/.ssh/authorized_keys": (layout.ssh_dir / "key.pub").read_text(),
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    (root / "usr/local/bin").mkdir()
    modes = {"tmp": 0o1777, "var/tmp": 0o1777, "root": 0o700, "etc/shadow": 0o600}
    for name, mode in (modes | {"etc/ssh/ssh_host_ed25519_key": 0o600}).items():
        (root / name).chmod(mode)


def enter_command(paths: HostLayout, command: Sequence[str]) -> list[str]:
    """Return the command that runs ``command`` on a running host, in the folder /."""
    folder = cgroups.create(f"{paths.processes_cgroup}/exec")
    enter = ["nsenter", f"--target={state.find_process(paths, SYSTEMD)}", "--all", "--"]
    return ["sh", "-c", _JOIN, "sh", str(folder), "--", *enter, *command]
