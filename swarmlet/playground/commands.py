"""Render the commands that make a host: pure text and argument lists, run elsewhere."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from swarmlet.playground.layout import HostLayout, PlaygroundLayout, mac_address
from swarmlet.playground.state import PlaygroundRecord

#: Runs first, in the machine's namespaces: it joins the host's cgroup, so that whatever it starts
#: dies with the host. Arguments: cgroup.procs, then the command.
_JOIN: Final = 'echo $$ > "$1" && shift && exec "$@"'

#: Runs inside the host: its name, its resolver (look-ups fail at once instead of leaving for the
#: machine's DNS), a /run/containerd of its own (shims' sockets go there, whatever the exec-root),
#: and a /run/wireguard that is the host's (its tunnels have the names that every host's have).
#: Mounts are shared, as systemd makes them: containers may ask for /:/host:rslave.
_ENTER: Final = """
set -e
mount --make-rshared /
hostname "$1"; mount --bind "$2" /etc/resolv.conf
mkdir -p /run/containerd; mount -t tmpfs -o mode=711 tmpfs /run/containerd
mkdir -p /run/wireguard "$3"; mount --bind "$3" /run/wireguard
if [ -n "$4" ]; then echo $$ > "$4"; fi
shift 4; exec "$@"
"""


#: The namespaces of a host: their files in /proc/PID/ns, and the options of nsenter.
NAMESPACES: Final = {"net": "net", "uts": "uts", "mnt": "mount"}

#: The same in the mounts of a process of the host: they are made.
_FOLLOW: Final = 'if [ -n "$1" ]; then echo $$ > "$1"; fi; shift; exec "$@"'


def nsenter_command(
    site: PlaygroundLayout,
    paths: HostLayout,
    command: Sequence[str],
    *,
    procs: Path,
    pidfile: Path | None = None,
    namespace_fds: Mapping[str, int] | None = None,
) -> list[str]:
    """Return the command that runs ``command`` in a host's namespaces and cgroup.

    ``namespace_fds`` are descriptors of the namespaces of a process whose mounts it shall see, as
    :data:`NAMESPACES` names them; the command must inherit them.

    ``ip netns exec`` would not do: it remounts /sys, which hides the cgroups from the engine.
    Propagation is slave so that what is unmounted on the machine is not held by a host.
    The process keeps its id through every exec; the pid file holds it.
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
    enter_script = ["sh", "-c", _ENTER, "sh", paths.name, str(site.resolv_conf)]
    enter_script += [f"{paths.run_dir}/wireguard", str(pidfile or "")]
    return [*join_script, *namespaces, *enter_script, *command]


def engine_command(record: PlaygroundRecord, paths: HostLayout) -> list[str]:
    """Return the Docker Engine's command.

    The empty configuration file keeps the machine's own /etc/docker/daemon.json out: an option
    given both there and here would stop the engine. cgroupfs, because below our own cgroups
    systemd manages nothing.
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
        f"--insecure-registry={record.network}",
        *record.engine_args,
    ]


def daemon_command(program: Sequence[str], paths: HostLayout, address: str) -> list[str]:
    """Return swarmletd's command.

    The configuration file is the host's own and need not exist: the machine's is not for it.
    """
    return [
        *program,
        f"--state-dir={paths.state_dir}",
        f"--socket={paths.socket}",
        f"--engine-socket={paths.engine_socket}",
        f"--advertise-addr={address}",
        "--log-format=console",
        f"--config={paths.data_dir}/swarmletd.toml",
    ]


def connect_commands(
    site: PlaygroundLayout, paths: HostLayout, address: str, gateway: str
) -> list[list[str]]:
    """Return the commands that make a host's namespace and its cable."""
    inner = ["ip", "-n", paths.netns]
    cable = ["ip", "link", "add", paths.cable, "type", "veth"]
    card = ["name", "eth0", "address", mac_address(paths.cable), "netns", paths.netns]
    return [
        ["ip", "netns", "add", paths.netns],
        [*cable, "peer", *card],
        ["ip", "link", "set", paths.cable, "master", site.bridge, "up"],
        [*inner, "addr", "add", f"{address}/24", "dev", "eth0"],
        [*inner, "link", "set", "eth0", "up"],
        [*inner, "link", "set", "lo", "up"],
        [*inner, "route", "add", "default", "via", gateway],
    ]


def renumber_commands(
    paths: HostLayout, before: str, address: str, gateway: str
) -> list[list[str]]:
    """Return the commands that give a host that is on another address, as a new lease does."""
    inner = ["ip", "-n", paths.netns]
    return [
        [*inner, "addr", "del", f"{before}/24", "dev", "eth0"],
        [*inner, "addr", "add", f"{address}/24", "dev", "eth0"],
        [*inner, "route", "replace", "default", "via", gateway],  # it went with the old address
    ]


def bridge_commands(site: PlaygroundLayout, gateway: str) -> list[list[str]]:
    """Return the commands that make the bridge between the hosts."""
    return [
        ["ip", "link", "add", site.bridge, "address", mac_address(site.bridge), "type", "bridge"],
        ["ip", "addr", "add", f"{gateway}/24", "dev", site.bridge],
        ["ip", "link", "set", site.bridge, "up"],
        ["iptables", "-w", "-I", *forward_rule(site)],
    ]


def forward_rule(site: PlaygroundLayout) -> list[str]:
    """Return the rule that lets hosts talk to each other, for ``iptables -I`` and ``-D``.

    Where br_netfilter is loaded, bridged frames pass through FORWARD, and a Docker on the machine
    sets that chain's policy to DROP. One rule of our own needs no change of a global setting.
    """
    return ["FORWARD", "-i", site.bridge, "-o", site.bridge, "-j", "ACCEPT"]


def partition_script(site: PlaygroundLayout, groups: Sequence[Sequence[str]]) -> str:
    """Return the nftables script that drops every frame between hosts of different groups."""
    rules: list[str] = []
    for group in groups:
        others = [host for other in groups if other is not group for host in other]
        rules.append(f"iifname {_cables(site, group)} oifname {_cables(site, others)} drop")
    body = "\n".join(f"  {rule}" for rule in rules)
    table = f"table bridge {site.filter_table}"
    chain = f"chain forward {{\n  type filter hook forward priority -300;\n{body}\n }}"
    return f"{table} {{}}\ndelete {table}\n{table} {{\n {chain}\n}}\n"


def _cables(site: PlaygroundLayout, hosts: Sequence[str]) -> str:
    return "{ " + ", ".join(f'"{site.host(host).cable}"' for host in hosts) + " }"


__all__ = [
    "bridge_commands",
    "connect_commands",
    "daemon_command",
    "engine_command",
    "forward_rule",
    "nsenter_command",
    "partition_script",
    "renumber_commands",
]
