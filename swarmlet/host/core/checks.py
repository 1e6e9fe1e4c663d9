"""The host checks of ``doctor``: they turn facts about a machine into problems and fixes. Pure.

Each check has a stable name, which ``doctor --only``, ``--fix`` and scripts use.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.engine.core.versions import OLDEST_API
from swarmlet.errors import LET_THROUGH, UNLOCK
from swarmlet.host.core.network_checks import REOPEN_NETWORKS
from swarmlet.model import older_texts
from swarmlet.model.address_conflicts import blocked_numbers, blocks_all_numbers, describe_use
from swarmlet.model.allowed_clients import ALLOW
from swarmlet.model.api.host_facts import DiskFacts, HostFacts, PortFacts
from swarmlet.model.diagnostics import TrafficKind
from swarmlet.model.encryption import Encryption
from swarmlet.model.https.acme_settings import INSTALL_LEGO
from swarmlet.model.networks import (
    DEFAULT_POOLS,
    DEFAULT_SUBNET_SIZE,
    NODE_ADDRESSES,
    NODE_POOL,
    find_overlap,
)
from swarmlet.model.paths import (
    BOTH_BEHIND_NAT,
    GIVE_IPV4,
    GIVE_PUBLIC,
    NEEDS_IPV4,
    ObstacleKind,
    is_public,
    name_some,
)
from swarmlet.model.publish_addresses import IPV6
from swarmlet.model.quantities import format_bytes
from swarmlet.model.tunnels import lane_ports
from swarmlet.net.plan.constants import ENGINE_TABLE
from swarmlet.runtime import packages, systemd
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.ipam import first_free_subnet, subnets_to_avoid

OK: Final = "ok"
#: A fact that is worth knowing, and is not on the cluster's list of problems.
NOTE: Final = "note"
WARNING: Final = "warning"
PROBLEM: Final = "problem"

#: The programs that every node needs.
PROGRAMS: Final = ("ip", "nft", "iptables")

#: The programs for encrypted networks; the second only if the kernel has no WireGuard.
WIREGUARD: Final = ("wg", "wireguard-go")

#: The programs for managed volumes, and the purpose of each.
VOLUME_PROGRAMS: Final = {"rsync": "moves and copies", "restic": "backups"}

_MIB: Final = 1024 * 1024

#: Below the first size an image may not fit any more; below the second, a log will not.
LOW_DISK: Final = 1024 * _MIB
FULL_DISK: Final = 100 * _MIB
FEW_FILES: Final = 1000

#: The daemon and the engine take about 80 MiB each, and tasks need memory too.
LOW_MEMORY: Final = 256 * _MIB

#: Certificates are renewed when a third of their life is left. Below this, renewal has failed.
OVERDUE: Final = 1 / 4

_DAY: Final = 86_400 * SECOND
_FIX_COMMAND: Final = "sudo swarmlet doctor --fix {}"

#: This must never advise leaving: a manager would lose the cluster's state.
_EXPIRED: Final = "the node gets a new certificate as soon as a manager answers; if it does not, {}"

_NO_LEADER: Final = (
    "start more than half of the managers, and let this machine connect to these ports; if the "
    'managers have other addresses now, set managers = "ADDRESS" in /etc/swarmlet/swarmletd.toml '
    "and restart swarmletd; {}; only if all managers are lost for good, restore a backup here, "
    "which keeps this machine's data: swarmlet setup --restore PLACE USER@HOST..., or swarmlet "
    "system restore FILE"
)

#: When to warn of the CA's expiry. Nodes ignore the CA's dates, but API clients do not.
_AUTHORITY_ENDS: Final = 90 * _DAY

#: Not swarmlet's own ``system prune``: its daemon ends where a manager's disk is full.
_FREE_SPACE_HINT: Final = (
    "free some space: docker system df shows what images use, docker system prune removes "
    "unused images, journalctl --vacuum-size=500M removes old logs"
)


class HostCheckResult(NamedTuple):
    """The result of one host check: ``detail`` is the finding, ``fix`` the remedy."""

    check: str
    result: str = OK
    detail: str = ""
    fix: str = ""


class CheckContext(NamedTuple):
    facts: HostFacts
    now: Instant
    version: str
    program: str = "swarmlet"


#: Result, finding and remedy; None if the fact was not probed or does not apply.
CheckOutcome = tuple[str, str, str] | None


def run_checks(context: CheckContext, selected: Collection[str] = ()) -> list[HostCheckResult]:
    results: list[HostCheckResult] = []
    for name, check in CHECKS.items():
        if selected and name not in selected:
            continue
        if outcome := check(context):
            results.append(HostCheckResult(name, *outcome))
    return results


def blocking_problems(facts: HostFacts) -> list[HostCheckResult]:
    """The failed checks that keep this machine from being a node of any cluster."""
    results = run_checks(CheckContext(facts, Instant(0), ""), selected=_REQUIRED_CHECKS)
    return [result for result in results if result.result == PROBLEM]


def summarize_results(results: Sequence[str]) -> str:
    """Summarise check results as ``1 problem, 2 warnings`` or ``no problem``."""
    numbers = {kind: results.count(kind) for kind in (PROBLEM, WARNING)}
    parts = [f"{n} {kind}{'' if n == 1 else 's'}" for kind, n in numbers.items() if n]
    return ", ".join(parts) or "no problem"


def advertise_advice(*, installed: bool) -> str:
    """Advice on changing a node's advertised address. ``installed``: it has a systemd unit."""
    return (
        'set the address in /etc/swarmlet/swarmletd.toml: advertise_addr = "ADDRESS" (it is the '
        f"--advertise-addr of swarmlet daemon); then {systemd.restart_command(installed=installed)}"
    )


def listen_failure(address: str, reason: str, option: str = "--listen-addr") -> tuple[str, str]:
    """The message and the advice for a port on which swarmlet cannot listen."""
    return (
        f"cannot listen on {address}: {reason}",
        f"free the port, or choose another with {option}",
    )


# --- the machine ---------------------------------------------------------------------------------


def _root(context: CheckContext) -> CheckOutcome:
    if context.facts.root:
        return None
    detail = "without root, some checks are not possible"
    return WARNING, detail, "sudo swarmlet doctor"


def _kernel(context: CheckContext) -> CheckOutcome:
    facts = context.facts
    if not facts.cgroups:
        fix = "mount cgroups (systemd does it), or run swarmlet on the host and not in a container"
        return PROBLEM, f"Linux {facts.kernel} without cgroups: containers cannot run", fix
    summary = f"Linux {facts.kernel}, cgroup v{facts.cgroups}"
    if not facts.limits_memory:
        fix = "boot the kernel with cgroup_enable=memory"
        detail = f"{summary}, which does not limit memory: memory limits of services have no effect"
        return WARNING, detail, fix
    return OK, summary, ""


def _programs(context: CheckContext) -> CheckOutcome:
    if missing := [name for name in PROGRAMS if name in context.facts.missing]:
        # iptables is needed only with engines that use it.
        result = WARNING if missing == ["iptables"] else PROBLEM
        fix = packages.install_command(missing, context.facts.packager)
        return result, f"not installed: {', '.join(missing)}", fix
    return OK, f"{', '.join(PROGRAMS)} are installed", ""


def _device_check(kind: str) -> Callable[[CheckContext], CheckOutcome]:
    """Build the check of whether the kernel can create network devices of this kind."""

    def check(context: CheckContext) -> CheckOutcome:
        errors = context.facts.refused
        if errors is None:
            return None
        if reason := errors.get(kind):
            fix = _kernel_modules_advice(context.facts)
            return PROBLEM, f"the kernel cannot create {kind} devices: {reason}", fix
        return OK, f"the kernel can create {kind} devices", ""

    return check


def _kernel_modules_advice(facts: HostFacts) -> str:
    if facts.packager == packages.DNF:
        return "sudo dnf install kernel-modules kernel-modules-extra"
    return "sudo apt-get install linux-image-amd64 (or linux-modules-extra-$(uname -r))"


def _nft(context: CheckContext) -> CheckOutcome:
    errors = context.facts.refused
    if errors is None or "nft" in context.facts.missing:
        return None
    if reason := errors.get("nft"):
        fix = "update the kernel and nftables (Linux 5.10 and nft 0.9.8 are new enough)"
        return PROBLEM, f"nftables does not accept swarmlet's rules: {reason}", fix
    if reason := errors.get("log"):
        summary = f"this node keeps all services from sleeping: nft log: {reason}"
        return WARNING, summary, _kernel_modules_advice(context.facts)
    return OK, "nftables accepts swarmlet's rules", ""


def _volume_programs(context: CheckContext) -> CheckOutcome:
    if context.facts.refused is None:
        return None
    missing = [name for name in VOLUME_PROGRAMS if name in context.facts.missing]
    if not missing:
        return OK, "no program for volumes was found missing", ""
    detail = ", ".join(f"{name} (for {VOLUME_PROGRAMS[name]} of volumes)" for name in missing)
    return (
        WARNING,
        f"not installed: {detail}",
        packages.install_command(missing, context.facts.packager),
    )


def _lego(context: CheckContext) -> CheckOutcome:
    if not context.facts.member.needs_lego:
        return None
    if verdicts := context.facts.lego:
        failed = [domain for domain, verdict in verdicts.items() if verdict.fails]
        detail = "; ".join(f"{domain}: {verdicts[domain].summary}" for domain in failed or verdicts)
        if failed:
            advice = verdicts[failed[0]].advice
            return PROBLEM, f"while this manager leads, orders fail for {detail}", advice
        if not all(verdict.is_checked for verdict in verdicts.values()):
            return WARNING, detail, "try an order: swarmlet certificate renew NAME"
        return OK, detail, ""
    if "lego" not in context.facts.missing:
        return OK, "it is installed, for the DNS challenge", ""
    detail = "it is not installed; while this manager leads, the names of --acme-dns get no renewal"
    return PROBLEM, detail, INSTALL_LEGO


def _wireguard(context: CheckContext) -> CheckOutcome:
    if context.facts.refused is None:
        return None
    in_kernel = "wireguard" not in context.facts.refused
    required = ["wg"] if in_kernel else list(WIREGUARD)
    if missing := [name for name in required if name in context.facts.missing]:
        detail = f"not installed: {', '.join(missing)}; encrypted networks need it"
        return WARNING, detail, packages.install_command(missing, context.facts.packager)
    if in_kernel:
        return OK, "the kernel has WireGuard", ""
    return OK, "wireguard-go is used, because the kernel has no WireGuard", ""


def _ip_forward(context: CheckContext) -> CheckOutcome:
    enabled = context.facts.ip_forward
    if enabled is None:
        return None
    if "nftables" in context.facts.engine.firewall and not context.facts.forwards_at_boot:
        detail = (
            "no file sets net.ipv4.ip_forward to 1 at a boot: an engine with its firewall rules "
            "in nftables does not start then"
        )
        return WARNING, detail, _FIX_COMMAND.format("ip-forward")
    if enabled and context.facts.blocks_transit:
        detail = (
            "net.ipv4.ip_forward is 1, for containers only; a router or a VPN hub needs that "
            "setting in a file of your own in /etc/sysctl.d"
        )
        return OK, detail, ""
    if enabled:
        return OK, "net.ipv4.ip_forward is 1", ""
    fix = _FIX_COMMAND.format("ip-forward")
    if context.facts.member.is_member:
        return PROBLEM, "net.ipv4.ip_forward is 0: networks do not work", fix
    detail = (
        "net.ipv4.ip_forward is 0: swarmlet sets it to 1, but a program that loads kernel "
        "settings later may reset it"
    )
    return WARNING, detail, fix


def _clock(context: CheckContext) -> CheckOutcome:
    if context.facts.clock_synchronized is None:
        return None
    if context.facts.clock_synchronized:
        return OK, "the clock is synchronised", ""
    detail = "nothing synchronises the clock: certificates and logs need the correct time"
    return WARNING, detail, _FIX_COMMAND.format("clock")


def _disk(context: CheckContext) -> CheckOutcome:
    disks = context.facts.disks
    if not disks:
        return None
    if read_only := [disk.path for disk in disks if disk.read_only]:
        fix = "dmesg shows the cause; repair the disk, then mount it again or reboot"
        detail = f"nothing can be written to {', '.join(read_only)}: the file system is read-only"
        return PROBLEM, detail, fix
    full = [d for d in disks if d.free < FULL_DISK or 0 <= d.files < FEW_FILES]
    if full:
        return (
            PROBLEM,
            "; ".join(f"{disk.path} is full: {_format_free(disk)}" for disk in full),
            _FREE_SPACE_HINT,
        )
    fullest = min(disks, key=lambda disk: disk.free)
    if fullest.free < LOW_DISK:
        return WARNING, f"{fullest.path} has {_format_free(fullest)}", _FREE_SPACE_HINT
    return OK, ", ".join(f"{disk.path} has {_format_free(disk)}" for disk in disks), ""


def _format_free(disk: DiskFacts) -> str:
    if 0 <= disk.files < FEW_FILES:
        return f"room for {disk.files} more files"
    return f"{format_bytes(disk.free)} left"


def _memory(context: CheckContext) -> CheckOutcome:
    facts = context.facts
    if not facts.memory:
        return None
    detail = f"{format_bytes(facts.memory_free)} of {format_bytes(facts.memory)} are free"
    if facts.memory_free < LOW_MEMORY:
        fix = "run less on this machine, or move its tasks away: swarmlet node drain NODE"
        return WARNING, detail, fix
    return OK, detail, ""


def _task_cap(context: CheckContext) -> CheckOutcome:
    cap = context.facts.task_cap
    if cap is None:
        return None
    if cap.obstacle:
        detail = f"tasks can take all memory or processes of this machine: {cap.obstacle}"
        return WARNING, detail, "give the services --limit-memory and --limit-pids"
    if cap.outside:
        detail = (
            "the cgroup of some tasks also holds programs of the machine, so they have no common "
            f"limit of memory and processes ({cap.outside} of this node's containers)"
        )
        fix = (
            "only new containers get it: run sudo swarmlet install if you have upgraded by hand, "
            "and when it suits you, swarmlet service update --force SERVICE"
        )
        return WARNING, detail, fix
    memory = format_bytes(cap.memory)
    return OK, f"tasks together get at most {memory} and {cap.processes} processes", ""


# --- the engine ----------------------------------------------------------------------------------


def _engine(context: CheckContext) -> CheckOutcome:
    engine = context.facts.engine
    if engine.error:
        start = "" if engine.hangs else _FIX_COMMAND.format("engine")
        fix = "; ".join(filter(None, (start, engine.advice)))
        return PROBLEM, engine.error, fix
    if not engine.version:
        return None
    summary = f"{engine.name} {engine.version}" + (f", API {engine.api}" if engine.api else "")
    if engine.oldest and _numbers(engine.version) < _numbers(engine.oldest):
        return PROBLEM, f"{summary}: too old", f"install {engine.name} {engine.oldest} or newer"
    if engine.api and _numbers(engine.api) < OLDEST_API:
        return PROBLEM, f"{summary}: too old", "install Docker Engine 20.10 or newer"
    if "nftables" in engine.firewall:
        summary += ", with its firewall rules in nftables"
    return OK, summary, ""


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".") if part.isdecimal())


def _swarm_mode(context: CheckContext) -> CheckOutcome:
    engine = context.facts.engine
    if not engine.version:
        return None
    if engine.swarm in {"", "inactive"}:
        return OK, "the engine is not in a Docker Swarm", ""
    force = " --force" if engine.is_manager else ""
    detail = f"the Docker Engine is in a Docker Swarm ({engine.swarm})"
    fix = (
        "swarmlet import takes over that swarm; "
        f"sudo docker swarm leave{force} ends its services on this machine"
    )
    return WARNING, detail, fix


# --- its network ---------------------------------------------------------------------------------


def _control_port(context: CheckContext) -> CheckOutcome:
    port = context.facts.control_port
    missed_at = context.facts.member.missed_at
    if missed_at:
        return (
            PROBLEM,
            f"other nodes cannot connect to this manager at {missed_at}",
            LET_THROUGH,
        )
    return _port(context, port, "tcp", "--listen-addr")


def _data_port(context: CheckContext) -> CheckOutcome:
    return _port(context, context.facts.data_port, "udp", "--data-path-port")


def _port(context: CheckContext, port: PortFacts, protocol: str, option: str) -> CheckOutcome:
    if context.facts.member.is_member:
        return OK, f"this node uses {port.number}/{protocol}", ""
    if port.taken_by:
        port_name = f"{port.number}/{protocol}"
        return PROBLEM, *listen_failure(port_name, f"{port.taken_by} uses it", option)
    return OK, f"{port.number}/{protocol} is free", ""


#: Identifies a chain of iptables in the description of a chain.
_IPTABLES: Final = "table ip filter,"

_TRUST_DEVICES: Final = "--zone=trusted --add-interface=swl+ --add-interface=sl-+"


def _firewall(context: CheckContext) -> CheckOutcome:
    facts = context.facts
    if facts.refused is None:
        return None  # the kernel could not be examined
    ports = {
        TrafficKind.CONTROL: f"{facts.control_port.number}/tcp",
        TrafficKind.VXLAN: f"{facts.data_port.number}/udp",
    }
    reach = facts.reach
    has_silent_peers = bool(reach.silent or reach.silent_tunnels)
    probes_pass = reach.reached and reach.answering and not has_silent_peers
    probes_fail = has_silent_peers or (reach.tried_at and not reach.reached)

    # Real packets count for more than a reading of the rules, which may admit only the nodes.
    blocked = {ports[r.traffic]: r.chain for r in facts.refusals if r.traffic in ports}
    if blocked and not probes_pass:
        chains = ", ".join(sorted(set(blocked.values())))
        detail = (
            f"packets from other nodes to {' and '.join(sorted(blocked))} are refused by {chains}"
        )
        return PROBLEM, detail, firewall_fix(chains, list(blocked))

    # Probes run between nodes. They pass even if the packets of tasks are refused.
    if refused := _tasks_refused(facts):
        return refused
    if probes_pass:
        return OK, "packets from other nodes arrive", ""

    if facts.suspects:
        names = ", ".join(facts.suspects)
        needed = [ports[TrafficKind.CONTROL]]
        is_all_tunnelled = reach.encryption is Encryption.ON
        if not is_all_tunnelled:
            needed.append(ports[TrafficKind.VXLAN])
        # One encrypted network needs the tunnels too, and the port of VXLAN does not help it.
        if is_all_tunnelled or reach.silent_tunnels:
            needed += [f"{port}/udp" for port in lane_ports(facts.data_port.number)]
        detail = f"{names} may refuse packets from other nodes to {' and '.join(needed)}"
        return WARNING, detail, firewall_fix(names, needed)
    if probes_fail:
        detail = "probes of other nodes fail, though no rule in nftables here refuses them"
        fix = "check iptables-legacy, the other nodes, and the provider's firewall"
        return WARNING, detail, fix
    return OK, "no rule in nftables refuses packets from other nodes", ""


def _tasks_refused(facts: HostFacts) -> CheckOutcome:
    """Check for firewall rules that block the traffic or the DNS queries of containers."""
    # A node opens iptables itself.
    kinds = {TrafficKind.TASKS, TrafficKind.NAMES}
    closed = {r.chain for r in facts.refusals if r.traffic in kinds and _IPTABLES not in r.chain}
    if not closed:
        return None
    chains = ", ".join(sorted(closed))
    fix = "accept packets that arrive on swl* and sl-* there"
    if "firewalld" in chains:
        fix = f"sudo firewall-cmd --permanent {_TRUST_DEVICES} && sudo firewall-cmd --reload"
    elif ENGINE_TABLE in chains:
        fix = REOPEN_NETWORKS
    return PROBLEM, f"packets or DNS queries of tasks are refused by {chains}", fix


def _ipv6_clients(context: CheckContext) -> CheckOutcome:
    if not (names := context.facts.past_firewall):
        return None
    detail = (
        "DOCKER-USER refuses some packets, but its rules do not apply to IPv6 clients of the "
        f"published ports of {name_some(names)}"
    )
    fix = (
        f"limit the clients with the service label {ALLOW.name} (0.0.0.0/0,::/0 if all are "
        f"welcome), or serve only IPv4 with {IPV6.name}=false"
    )
    return WARNING, detail, fix


def _ssh_port(context: CheckContext) -> CheckOutcome:
    """A deployment refuses the ssh ports of nodes, but this machine may have joined later."""
    if not (names := context.facts.on_ssh_port):
        return None
    detail = (
        f"service {name_some(names)} publishes the ssh port of this machine, so new ssh "
        "connections over IPv4 reach the service instead"
    )
    fix = "stay logged in until sshd or the service has another port"
    return WARNING, detail, fix


def firewall_fix(names: str, ports: Sequence[str]) -> str:
    """How to open ports such as ``2377/tcp`` to other nodes in these firewalls."""
    if "ufw" in names:
        return " && ".join(f"sudo ufw allow {port}" for port in ports)
    if "firewalld" in names:
        added = " ".join(f"--add-port={port}" for port in ports)
        commands = (f"--permanent {added}", f"--permanent {_TRUST_DEVICES}", "--reload")
        return " && ".join(f"sudo firewall-cmd {words}" for words in commands)
    return f"change it so that it accepts {' and '.join(ports)} from other nodes"


def opening_advice(firewalls: str, ports: Sequence[str]) -> str:
    """How to open ports such as ``443/tcp`` to all clients in these firewalls."""
    if "ufw" in firewalls:
        return firewall_fix(firewalls, ports)
    if "firewalld" in firewalls:
        added = " ".join(f"--add-port={port}" for port in ports)
        return f"sudo firewall-cmd --permanent {added} && sudo firewall-cmd --reload"
    return f"accept {' and '.join(ports)} there"


def _addresses(context: CheckContext) -> CheckOutcome:
    facts = context.facts
    if facts.taken_addresses:
        detail = (
            f"this machine has the address {facts.taken_addresses[0]}, but swarmlet uses "
            f"{NODE_ADDRESSES} for the addresses of nodes inside the overlay: another node may "
            "have the same address there"
        )
        fix = (
            f"give the interface an address outside of {NODE_ADDRESSES} (other addresses of "
            "100.64.0.0/10 do no harm)"
        )
        return PROBLEM, detail, fix
    if conflict := facts.address_conflict:
        return PROBLEM if conflict.is_harmful else WARNING, conflict.message, conflict.advice
    in_range = [subnet for subnet in facts.subnets if find_overlap(subnet, [NODE_ADDRESSES])]
    if blocks_all_numbers(in_range):
        detail = (
            f"{describe_use(', '.join(in_range))}, which leaves no addresses for nodes in "
            f"{NODE_ADDRESSES}"
        )
        return PROBLEM, detail, f"move that network out of {NODE_ADDRESSES}, or narrow its route"
    result, detail, fix = _address_pools(facts)
    wide_routes = [subnet for subnet in in_range if not blocked_numbers([subnet])]
    if result == OK and wide_routes:
        detail = (
            f"this machine has a route to {wide_routes[0]}, and nodes have addresses in "
            f"{NODE_ADDRESSES}: as a node, it may not reach other machines in that part"
        )
        return NOTE, detail, f"give other machines addresses outside of {NODE_ADDRESSES}"
    return result, detail, fix


def _address_pools(facts: HostFacts) -> tuple[str, str, str]:
    pools = facts.pools or DEFAULT_POOLS
    pool_list = ", ".join(pools)
    clear = subnets_to_avoid(pools, DEFAULT_SUBNET_SIZE, facts.subnets)
    is_member = facts.member.is_member
    fix = (
        "choose the subnet of each new network: swarmlet network create --subnet SUBNET NAME"
        if is_member
        else "choose other address pools: swarmlet init --default-addr-pool 172.30.0.0/16"
    )
    if not first_free_subnet(pools, DEFAULT_SUBNET_SIZE, [*clear, NODE_POOL]):
        detail = (
            f"overlay networks get their subnets from {pool_list}, but this machine uses all of "
            "these addresses itself"
        )
        return WARNING, detail, fix
    if wide := ", ".join(subnet for subnet in facts.subnets if subnet not in clear):
        detail = (
            f"this machine has a route to {wide}, from which overlay networks get their "
            "subnets: if a network gets the address of another machine, this machine can no "
            "longer reach that machine"
        )
        return WARNING, detail, fix
    return OK, f"networks can get subnets from {pool_list}", ""


# --- its part in a cluster -----------------------------------------------------------------------


def _log(context: CheckContext) -> str:
    return f"{systemd.log_command(installed=context.facts.unit)} says why"


def _daemon(context: CheckContext) -> CheckOutcome:
    facts = context.facts
    if facts.daemon is None:
        return None
    if not facts.daemon:
        fix_command = _FIX_COMMAND.format("daemon")
        fix = (
            f"{_log(context)}; to start it: {fix_command}"
            if facts.unit
            else f"sudo {context.program} install"
        )
        if facts.remains:
            detail = (
                "swarmletd does not answer: for the managers this node is down, and other nodes "
                "run its tasks"
            )
            return PROBLEM, detail, fix
        return WARNING, "swarmletd does not answer; init and join need it", fix
    if facts.daemon != context.version:
        detail = (
            f"swarmletd has version {facts.daemon}, but this command line has version "
            f"{context.version}"
        )
        return (
            WARNING,
            detail,
            f"{systemd.restart_command(installed=facts.unit)} (no container is touched)",
        )
    return OK, f"swarmletd {facts.daemon} answers", ""


def _membership(context: CheckContext) -> CheckOutcome:
    member = context.facts.member
    if not member.is_member or member.state == "locked":
        return None
    if member.error:
        return PROBLEM, member.error, _log(context)
    if member.seeks_leader_at and not member.managers:  # managers have the quorum check
        detail = f"this worker reaches no leader; it tries {', '.join(member.seeks_leader_at)}"
        return PROBLEM, detail, _NO_LEADER.format(_log(context))
    detail = "a manager" if member.managers else "a worker"
    if member.set_aside:
        detail += f"; earlier logs, with the secrets of their time: {', '.join(member.set_aside)}"
    return OK, detail, ""


def _roles(context: CheckContext) -> CheckOutcome:
    changing = context.facts.member.changing_roles
    if not changing:
        return None
    states = (
        f"{name} was promoted but does not vote"
        if role == "manager"
        else f"{name} was demoted but is still a manager"
        for name, role in sorted(changing.items())
    )
    fix = (
        "a promoted node must run the managers' release, and its port (2377/tcp by default) must "
        "be open both ways; read its log; a demotion waits until the other managers have a quorum"
    )
    return NOTE, "; ".join(states), fix


def _advertised_address(context: CheckContext) -> CheckOutcome:
    member = context.facts.member
    reach = context.facts.reach
    is_missed = bool(reach.tried_at) and not reach.reached
    if reach.behind_nat and is_missed:
        detail = "this node is behind NAT, and a manager cannot connect to it through its tunnel"
        return PROBLEM, detail, _open_tunnels(context)
    if member.address_trouble or is_missed:
        fix = (
            "if the address is right, open its port (2377/tcp by default) to all other nodes; "
            f"if not, {advertise_advice(installed=context.facts.unit)}"
        )
        detail = (
            f"another node cannot connect to this one at {reach.tried_at}: logs, exec, images and "
            "volumes need that"
        )
        return PROBLEM, member.address_trouble or detail, fix
    if reach.reached:
        way = "through its tunnel: it is behind NAT" if reach.behind_nat else f"at {reach.tried_at}"
        return OK, f"another node reached this one {way}", ""
    if not member.address:
        return None
    if reach.peers:
        detail = "this node's address was not tried: no other node answers, or its release is older"
        fix = "run swarmlet network doctor on a manager; a node behind NAT needs upgraded managers"
        return WARNING, detail, fix
    return OK, f"{member.address}, not tried: there is no other node to connect to it", ""


def _open_tunnels(context: CheckContext) -> str:
    port = context.facts.data_port.number
    ports = " and ".join(f"{lane}/udp" for lane in lane_ports(port))
    return f"open {ports} on nodes that are not behind NAT, and {port}/udp on swlw0 and swlw1"


def _peers(context: CheckContext) -> CheckOutcome:
    reach = context.facts.reach
    if ":" in reach.data_address:
        detail = f"this node has the IPv6 address {reach.data_address}, but {NEEDS_IPV4}"
        return PROBLEM if reach.peers else WARNING, detail, GIVE_IPV4
    if reach.silent or reach.silent_tunnels:
        names = name_some((*reach.silent, *reach.silent_tunnels))
        port = f"{context.facts.data_port.number}/udp"
        fix = f"open {port} in both directions" if reach.silent else _open_tunnels(context)
        if not is_public(reach.data_address) and set(reach.silent) & set(reach.public):
            fix = f"{GIVE_PUBLIC}; otherwise {fix}"
        detail = f"packets of networks do not pass between this node and {names}"
        # A node that is off or stalls is just as silent, and needs no change of a firewall.
        fix = f"if the other side is running: {fix}"
        return PROBLEM, detail, f"{fix}; swarmlet network doctor, on a manager, says more"
    faults: dict[str, str] = {}
    for name, why in reach.obstacles.items():
        kind = reach.obstacle_kinds.get(name) or older_texts.peer_obstacle_kind(why)
        # No installation connects two nodes behind NAT, so that is a limit and not a fault.
        if kind != ObstacleKind.BOTH_BEHIND_NAT:
            faults[name] = why
    if faults:
        detail = f"this node does not reach {name_some(faults)}: {faults[min(faults)]}"
        return PROBLEM, detail, "install WireGuard and the current release of swarmlet there"
    if reach.obstacles:
        detail = f"this node does not reach {name_some(reach.obstacles)}: {BOTH_BEHIND_NAT}"
        return (
            WARNING,
            detail,
            "use constraints to keep tasks that talk to each other off one of them",
        )
    if not reach.answering:
        return None
    return OK, f"{reach.answering} of {reach.peers} other nodes answer through the overlay", ""


def _encryption(context: CheckContext) -> CheckOutcome:
    reach = context.facts.reach
    if reach.encryption is Encryption.ON:
        if reach.outdated:
            names = name_some(reach.outdated)
            detail = f"an older release of swarmlet on {names} sends packets unencrypted"
            return PROBLEM, detail, "upgrade swarmlet there"
        if reach.not_ready:
            detail = (
                f"encryption is on, but {name_some(reach.not_ready)} cannot confirm it: a node "
                "that has been away since it was switched on may send packets unencrypted"
            )
            return WARNING, detail, "start swarmletd there, or remove the node"
        return OK, "all traffic between nodes is encrypted", ""
    if reach.encryption:
        fix = "run swarmlet update with --encrypt or --no-encrypt"
        return WARNING, "a change of the cluster's encryption is not complete", fix
    if not reach.public:
        return None
    detail = (
        f"packets of networks between this node ({reach.data_address}) and "
        f"{name_some(reach.public)} use a public address and are not encrypted: others on the way "
        "can read and forge them"
    )
    fix = "run swarmlet update --encrypt on a manager, or give nodes a private --advertise-addr"
    return WARNING, detail, fix


def _certificate(context: CheckContext) -> CheckOutcome:
    member = context.facts.member
    if not member.expires:
        return None
    remaining = member.expires - context.now
    if remaining <= 0:
        fix = (
            "run sudo swarmlet unlock; the node then gets a new certificate"
            if member.state == "locked"
            else _EXPIRED.format(_log(context))
        )
        return PROBLEM, "this node's certificate has expired: other nodes refuse it", fix
    if member.issued > context.now:
        wait = (member.issued - context.now) // (60 * SECOND) + 1
        detail = f"this node's certificate is not valid yet: it becomes valid in {wait} minutes"
        fix = (
            "correct the clock that is wrong: this machine's clock is behind, or a manager's "
            "clock was ahead; the node then gets a new certificate"
        )
        return WARNING, detail, fix
    if member.authority_expires and member.authority_expires - context.now < _AUTHORITY_ENDS:
        last = max(0, (member.authority_expires - context.now) // _DAY)
        detail = (
            f"the cluster's CA expires in {last} days: API clients will then refuse the managers"
        )
        fix = "run swarmlet ca --rotate, then swarmlet client create NAME for each API client"
        return WARNING, detail, fix
    days = (
        f"{remaining // _DAY} days"
        if remaining >= 2 * _DAY
        else f"{remaining // (3600 * SECOND)} hours"
    )
    if remaining < (member.expires - member.issued) * OVERDUE:
        detail = f"this node's certificate expires in {days} and was not renewed"
        return WARNING, detail, _log(context)
    return OK, f"it is valid for another {days} and is renewed automatically", ""


def _autolock(context: CheckContext) -> CheckOutcome:
    member = context.facts.member
    if member.state == "locked":
        detail = "this manager is locked: it takes no part in the cluster until it is unlocked"
        return PROBLEM, detail, UNLOCK
    if not member.managers:
        return None
    enabled_detail = "on: after a restart, a manager needs the key that swarmlet unlock-key shows"
    return OK, enabled_detail if member.autolock else "off", ""


def _managers(context: CheckContext) -> CheckOutcome:
    count = context.facts.member.managers
    nodes = context.facts.member.nodes
    if not count:
        return None
    promote_hint = "make another node a manager: swarmlet node promote NODE"
    if count == 1 and nodes > 2:
        detail = (
            f"the cluster has {nodes} nodes but only 1 manager: if that manager is lost, the "
            "state of the cluster is lost"
        )
        return NOTE, detail, "make two more nodes managers: swarmlet node promote NODE NODE"
    if count % 2 == 0:
        tolerance = (
            f"with {count} managers, {(count - 1) // 2} may fail: no more than with {count - 1}"
        )
        return (
            NOTE,
            tolerance,
            f"{promote_hint}; or make one of them a worker: swarmlet node demote NODE",
        )
    if count == 1:
        return OK, "1, which must not fail", ""
    return OK, f"{count}, of which {(count - 1) // 2} may fail", ""


def _quorum(context: CheckContext) -> CheckOutcome:
    member = context.facts.member
    if not member.managers:
        return None
    quorum = member.managers // 2 + 1
    detail = f"{member.reachable} of {member.managers} managers answer"
    start = (
        "swarmlet node ls shows the missing managers: start those that are off; one that runs may "
        "be locked or have stopped itself, and sudo swarmlet doctor on it says what to do"
    )
    if not member.has_leader or member.reachable < quorum:
        fix = f"{start}; if they are permanently lost, see docs/recovery.md"
        return PROBLEM, f"there is no leader: {detail}, {quorum} are needed", fix
    if member.reachable < member.managers:
        return WARNING, f"{detail}, {quorum} are needed", start
    if member.missed:
        names = ", ".join(member.missed)
        return WARNING, f"{detail}, but other nodes cannot connect to {names}", LET_THROUGH
    return OK, detail, ""


#: All checks by name, in the order in which they are shown.
CHECKS: Final[Mapping[str, Callable[[CheckContext], CheckOutcome]]] = {
    "root": _root,
    "kernel": _kernel,
    "programs": _programs,
    "engine": _engine,
    "swarm-mode": _swarm_mode,
    "nft": _nft,
    "vxlan": _device_check("vxlan"),
    "bridge": _device_check("bridge"),
    "wireguard": _wireguard,
    "volume-tools": _volume_programs,
    "lego": _lego,
    "control-port": _control_port,
    "data-port": _data_port,
    "ssh-port": _ssh_port,
    "firewall": _firewall,
    "ipv6-clients": _ipv6_clients,
    "addresses": _addresses,
    "ip-forward": _ip_forward,
    "clock": _clock,
    "disk": _disk,
    "memory": _memory,
    "task-cap": _task_cap,
    "daemon": _daemon,
    "membership": _membership,
    "advertised": _advertised_address,
    "peers": _peers,
    "encryption": _encryption,
    "certificate": _certificate,
    "autolock": _autolock,
    "managers": _managers,
    "quorum": _quorum,
    "roles": _roles,
}

#: The checks that a machine must pass to be a node.
_REQUIRED_CHECKS: Final = frozenset(
    {"programs", "engine", "nft", "vxlan", "bridge", "data-port", "addresses", "disk"}
)
