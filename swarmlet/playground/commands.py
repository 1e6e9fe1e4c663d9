"""Builds the command lines that run programs inside a playground's host. Pure."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from swarmlet.playground.layout import HostLayout, PlaygroundLayout
from swarmlet.playground.state import PlaygroundRecord

#: Runs first, in the machine's namespaces: it joins the host's cgroup, so that whatever it starts
#: dies with the host. Arguments: cgroup.procs, then the command.
_JOIN: Final = 'echo $$ > "$1" && shift && exec "$@"'

#: Runs inside the host. It sets the hostname, a resolver that fails at once instead of using the
#: machine's DNS, a private /run/containerd (shims' sockets go there, whatever the exec-root) and a
#: private /run/wireguard (all hosts use the same tunnel names) and /run/swarmlet-fallback (a boot
#: empties it). Mounts are shared, as with systemd: containers may ask for /:/host:rslave.
_ENTER: Final = """
set -e
mount --make-rshared /
hostname "$1"; mount --bind "$2" /etc/resolv.conf
mkdir -p /run/containerd; mount -t tmpfs -o mode=711 tmpfs /run/containerd
for name in wireguard swarmlet-fallback; do
  mkdir -p /run/$name "$3/$name"; mount --bind "$3/$name" /run/$name
done
if [ -n "$4" ]; then echo $$ > "$4"; fi
shift 4; exec "$@"
"""


#: The namespaces of a host: their files in /proc/PID/ns, and the options of nsenter.
NAMESPACES: Final = {"net": "net", "uts": "uts", "mnt": "mount"}

#: Replaces ``_ENTER`` in the namespaces of a running process, where the mounts already exist.
_FOLLOW: Final = 'if [ -n "$1" ]; then echo $$ > "$1"; fi; shift; exec "$@"'


def nsenter_command(
    layout: PlaygroundLayout,
    paths: HostLayout,
    command: Sequence[str],
    *,
    procs: Path,
    pidfile: Path | None = None,
    namespace_fds: Mapping[str, int] | None = None,
) -> list[str]:
    """Return the command that runs ``command`` in a host's namespaces and cgroup.

    ``namespace_fds`` are descriptors of existing namespaces to enter instead of new ones, by the
    keys of :data:`NAMESPACES`; the command must inherit them.

    ``ip netns exec`` is unsuitable: it remounts /sys, which hides the cgroups from the engine.
    Propagation is slave, so that a host does not keep mounts that the machine unmounts. The process
    keeps its ID through every exec; the pid file holds it.
    """
    join_script = ["sh", "-c", _JOIN, "sh", str(procs)]
    if namespace_fds is not None:
        flags = [f"--{NAMESPACES[kind]}=/proc/self/fd/{fd}" for kind, fd in namespace_fds.items()]
        return [
            *join_script,
            "nsenter",
            *flags,
            "--",
            "sh",
            "-c",
            _FOLLOW,
            "sh",
            str(pidfile or ""),
            *command,
        ]
    namespaces = ["nsenter", f"--net=/run/netns/{paths.netns}", "--"]
    namespaces += ["unshare", "--uts", "--mount", "--propagation", "slave", "--"]
    enter_script = ["sh", "-c", _ENTER, "sh", paths.name, str(layout.resolv_conf)]
    enter_script += [str(paths.run_dir), str(pidfile or "")]
    return [*join_script, *namespaces, *enter_script, *command]


def engine_command(record: PlaygroundRecord, paths: HostLayout) -> list[str]:
    """Return the command line of a host's Docker Engine.

    An empty configuration file replaces /etc/docker/daemon.json, because dockerd refuses an option
    that is set twice. The cgroup driver is cgroupfs, since systemd does not manage these cgroups.
    """
    return [
        record.engine_of(paths.name),
        f"--config-file={paths.run_dir}/daemon.json",
        f"--data-root={paths.data_dir}/engine",
        f"--exec-root={paths.run_dir}/exec",
        f"--pidfile={paths.run_dir}/docker.pid",
        f"--host=unix://{paths.engine_socket}",
        "--exec-opt=native.cgroupdriver=cgroupfs",
        f"--cgroup-parent=/{paths.containers_cgroup}",
        *[f"--insecure-registry={network}" for network in record.networks],
        *record.engine_args,
    ]


def daemon_command(program: Sequence[str], paths: HostLayout, address: str | None) -> list[str]:
    """Return the command line of a host's swarmletd.

    ``--config`` names a file that need not exist, so that the real machine's file is not read.
    """
    return [
        *program,
        f"--state-dir={paths.state_dir}",
        f"--socket={paths.socket}",
        f"--engine-socket={paths.engine_socket}",
        *([f"--advertise-addr={address}"] if address else []),
        "--log-format=console",
        f"--config={paths.data_dir}/swarmletd.toml",
    ]
