"""Faults that the chaos test injects: power cuts, killed processes, and network damage."""

import datetime as dt
import json
import os
import random
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from threading import Thread
from typing import Final

from swarmlet.errors import SwarmletError
from swarmlet.playground import machine

from tests.e2e.chaos.monkey import Broken, Fault, Refused, Undo
from tests.e2e.cluster import Cluster

#: Range of seconds for which a process is frozen.
STILL: Final = (0.5, 8.0)

#: Range of seconds for which a whole host is frozen, as by a VM snapshot or migration.
STANDSTILL: Final = (3.0, 10.0)

#: A service that is never changed, so only faults end its tasks; and the seconds after which
#: managers have certainly recorded a task as running.
STEADY: Final = "steady"
KNOWN_AFTER: Final = 10.0

#: Last octets of new host addresses: so few that a host may get another's former address.
LEASES: Final = range(100, 110)


# --- power and programs ---------------------------------------------------------------------------


def kill(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Cut a host's power."""
    require(cluster, host, "running")
    cluster.playground.kill(host)
    return Broken("", partial(start, cluster, host))


def kill_daemon(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Kill a host's daemon with SIGKILL."""
    require(cluster, host, "running")
    cluster.playground.stop_daemon(host, kill=True)
    return Broken("", partial(start, cluster, host))


def stop_daemon(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Stop a host's daemon with SIGTERM."""
    require(cluster, host, "running")
    cluster.playground.stop_daemon(host)
    return Broken("", partial(start, cluster, host))


def kill_leader(cluster: Cluster, host: str, rng: random.Random, spared: str = "") -> Broken:
    """Kill the leader's daemon with SIGKILL.

    If the leader is the host ``spared``, it is disconnected instead.
    """
    for manager in sorted(cluster.managers, key=lambda name: name != host):
        with suppress(SwarmletError):
            if leader := cluster.leader(manager):
                fault, verb = (cut, "cut off") if leader == spared else (kill_daemon, "killed")
                lost = fault(cluster, leader, rng)
                return lost._replace(what=f"{leader} is {verb}", silenced={leader})
    raise Refused("nobody knows a leader")


def kill_engine(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Kill a host's engine with SIGKILL."""
    require(cluster, host, "running")
    os.kill(cluster.playground.host(host).engine_pid or 0, signal.SIGKILL)
    return Broken("", partial(start, cluster, host))


def bounce(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Restart the daemon."""
    require(cluster, host, "running")
    cluster.bounce_daemon(host)
    return Broken("")


def bounce_engine(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Restart the engine, as an upgrade does."""
    require(cluster, host, "running")
    cluster.bounce_engine(host)
    return Broken("")


def freeze_daemon(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Pause a host's daemon with SIGSTOP for a random time."""
    require(cluster, host, "running")
    return _freeze(cluster.playground.host(host).daemon_pid, rng)


def freeze_engine(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Pause a host's engine with SIGSTOP for a random time."""
    require(cluster, host, "running")
    return _freeze(cluster.playground.host(host).engine_pid, rng)


def freeze(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Freeze and disconnect a whole host for a random time, in the background."""
    require(cluster, host, "running")
    seconds = rng.uniform(*STANDSTILL)
    spared = [
        container["Names"][0].rsplit(".", 1)[1]
        for container in cluster.containers_on(host, STEADY)
        if container["Created"] < dt.datetime.now(dt.UTC).timestamp() - KNOWN_AFTER
    ]
    still = Thread(target=cluster.playground.freeze, args=(host,), kwargs={"seconds": seconds})
    still.start()
    return Broken(f"for {seconds:.1f} s", still.join, spared=spared)


def kill_resolver(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Kill a host's DNS resolver with SIGKILL."""
    pids = cluster.processes(host, "swarmlet.net.resolver")
    if not pids:
        raise Refused("there is no resolver")
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    return Broken("")


def kill_container(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Kill a random container of a host with SIGKILL."""
    require(cluster, host, "running")
    containers = sorted(cluster.containers_on(host), key=lambda c: str(c["Names"]))
    if not containers:
        raise Refused("there is no container")
    container = rng.choice(containers)
    cluster.engine(host, "kill", container["Id"], check=False)
    return Broken(container["Names"][0])


def require(cluster: Cluster, host: str, state: str) -> None:
    """Raise Refused unless a host is in the given state."""
    now = cluster.playground.host(host).state
    if now != state:
        raise Refused(f"{host} is {now}")


def start(cluster: Cluster, host: str) -> None:
    """Start a host's stopped processes. Raises SwarmletError if its daemon exits at once."""
    if cluster.playground.host(host).state != "running":
        cluster.playground.start(host)


def try_to_start(cluster: Cluster, host: str) -> None:
    """Start a host, ignoring a daemon that exits at once. Its log is checked later."""
    with suppress(SwarmletError):
        start(cluster, host)


@contextmanager
def stopped(pid: int | None) -> Iterator[None]:
    """Pause a process with SIGSTOP for the length of a ``with`` block."""
    if pid is None:
        raise Refused("there is no such process")
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def _freeze(pid: int | None, rng: random.Random) -> Broken:
    seconds = rng.uniform(*STILL)
    with stopped(pid):
        time.sleep(seconds)
    return Broken(f"for {seconds:.1f} s")


# --- cables ---------------------------------------------------------------------------------------


def cut(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Disconnect a host from the network."""
    cluster.playground.cut(host)
    return Broken("", partial(_plug, cluster, host))


def split(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Partition the hosts into two random groups."""
    others = [name for name in cluster.hosts if name != host]
    rng.shuffle(others)
    size = rng.randrange(0, len(others))
    cluster.playground.partition([host, *others[:size]], others[size:])
    site = cluster.playground.layout
    undo = partial(machine.run_quietly, ["nft", "delete", "table", "bridge", site.filter_table])
    return Broken(f"from {', '.join(others[size:])}", undo, silenced=cluster.hosts)


def deafen(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Drop packets from another host: all of them, only VXLAN, or only daemon traffic."""
    other = rng.choice([name for name in cluster.hosts if name != host])
    what = rng.choice(("", "udp dport 4789", "tcp dport 2377", "tcp sport 2377"))
    rule = f"ip saddr {cluster.address(other)} {what} drop"
    undo = refuse(cluster, host, "deafen", "input", rule)
    return Broken(f"to {what or 'all'} of {other}", undo, silenced={host, other})


def close(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Block incoming connections to a host's cluster port; outgoing ones still work."""
    return _one_way(cluster, host, rng, "close", "input", "iifname")._replace(silenced=())


def mute(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Block a host's outgoing cluster connections; incoming ones still work."""
    return _one_way(cluster, host, rng, "mute", "output", "oifname")


def _one_way(
    cluster: Cluster, host: str, rng: random.Random, name: str, hook: str, device: str
) -> Broken:
    """Refuse connections to 2377/tcp in one direction: new ones, or those that exist, too."""
    what = rng.choice(("", "ct state new"))
    how = rng.choice(("drop", "reject with tcp reset"))
    rule = f"{device} eth0 tcp dport 2377 {what} {how}"
    return Broken(f"{what} {how}".strip(), refuse(cluster, host, name, hook, rule))


def refuse(cluster: Cluster, host: str, name: str, hook: str, rule: str) -> Undo:
    """Add a firewall rule to a host; returns a function that removes it."""
    table = f"ip chaos-{name}"
    script = (
        f"add table {table}; add chain {table} refuse {{ type filter hook {hook} priority -10; }}; "
        f"add rule {table} refuse {rule}"
    )
    _run(cluster, host, "nft", script)

    def allow() -> None:
        if cluster.playground.host(host).state != "off":  # the rule does not survive a reboot
            _run(cluster, host, "nft", f"add table {table}; delete table {table}")

    return allow


# --- addresses ------------------------------------------------------------------------------------


def renumber(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Give a host another address, while it runs or while it is off."""
    require(cluster, host, "running")
    if lost := _who_loses_all_managers(cluster, host):
        raise Refused(f"{lost} would know no manager any more")
    prefix = cluster.playground.record.network.rpartition(".")[0]
    taken = map(cluster.address, cluster.hosts)
    free = sorted({f"{prefix}.{lease}" for lease in LEASES}.difference(taken))
    address, reboots = rng.choice(free), rng.random() < 0.5
    if reboots:
        cluster.playground.kill(host)
    cluster.playground.renumber(host, address)
    if reboots:
        return Broken(f"{address} from its next start on", partial(start, cluster, host))
    return Broken(address)


def _who_loses_all_managers(cluster: Cluster, host: str) -> str:
    """Return a host that would have no valid manager address if ``host`` were renumbered.

    Returns "" if there is none. Such a host would need an operator's help (docs/recovery.md).
    """
    folders = {name: cluster.playground.layout.host(name).state_dir for name in cluster.hosts}
    managers = {
        cluster.address(name)
        for name, folder in folders.items()
        if name != host and (folder / "raft.key").exists()
    }
    for name, folder in folders.items():
        with suppress(FileNotFoundError):  # it has left
            known = json.loads((folder / "node.json").read_text())["managers"]
            addresses = {peer["addr"].rpartition(":")[0] for peer in known}
            if not addresses & (managers - {cluster.address(name)}):
                return name
    return ""


def _plug(cluster: Cluster, host: str) -> None:
    if cluster.playground.host(host).state != "off":  # its start plugs it in
        cluster.playground.heal(host)


# --- the kernel's tables --------------------------------------------------------------------------


def wreck_rules(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Flush or delete one of our nft tables."""
    command = f"{rng.choice(('flush', 'delete'))} table {rng.choice(('ip', 'bridge'))} swarmlet"
    _run(cluster, host, "nft", *command.split())
    return Broken(command)


def wreck_links(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Delete a route, a neighbour, a policy rule, an FDB entry, an address, or the device."""
    words = rng.choice(
        (
            "route flush proto 94",
            "neigh flush dev swl0 nud permanent",
            "rule del pref {pref}",
            "address flush dev swl0",
            "link del swl0",
            "link set swl0 down",
            "fdb",
        )
    )
    if words == "fdb":
        listed = json.loads(_run(cluster, host, "bridge", "-j", "fdb", "show", "dev", "swl0"))
        entries = [entry["mac"] for entry in listed if "dst" in entry]
        if not entries:
            raise Refused("there is no entry")
        _run(cluster, host, "bridge", "fdb", "del", rng.choice(entries), "dev", "swl0", "self")
        return Broken("an FDB entry")
    rules = json.loads(_run(cluster, host, "ip", "-j", "rule", "show"))
    ours = [rule["priority"] for rule in rules if rule.get("protocol") == "94"]
    if "{pref}" in words and not ours:
        raise Refused("there is no rule")
    words = words.format(pref=rng.choice(ours) if ours else 0)
    _run(cluster, host, "ip", *words.split())
    return Broken(words)


def _run(cluster: Cluster, host: str, *words: str) -> str:
    done = cluster.playground.run(host, *words, check=False)
    if done.returncode:
        raise Refused(done.stderr.strip())
    return done.stdout


#: Faults of hosts and of the links between them.
OF_HOSTS: Final[dict[str, Fault]] = {
    "kill": kill,
    "kill-daemon": kill_daemon,
    "kill-engine": kill_engine,
    "cut": cut,
    "split": split,
    "bounce": bounce,
    "freeze": freeze,
    "close": close,
    "mute": mute,
    "renumber": renumber,
}

#: Further faults that overlay networks must withstand.
OF_NETWORKS: Final[dict[str, Fault]] = {
    "stop-daemon": stop_daemon,
    "kill-leader": kill_leader,
    "bounce-engine": bounce_engine,
    "freeze-daemon": freeze_daemon,
    "freeze-engine": freeze_engine,
    "kill-resolver": kill_resolver,
    "kill-container": kill_container,
    "deafen": deafen,
    "wreck-rules": wreck_rules,
    "wreck-links": wreck_links,
}
