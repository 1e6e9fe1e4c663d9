"""What a monkey may break on hosts: power, engines, daemons, cables, and the kernel's tables."""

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

#: Seconds for which a process stands still.
STILL: Final = (0.5, 8.0)

#: Seconds for which a whole host does: a snapshot of a VM, or a move to another machine.
STANDSTILL: Final = (3.0, 10.0)

#: A service that nobody changes, so that its tasks stay where they are unless a fault ends them;
#: and the seconds after which managers know that one runs.
STEADY: Final = "steady"
KNOWN_AFTER: Final = 10.0

#: Last parts of the addresses that hosts get: so few that one may get what another has had.
LEASES: Final = range(100, 110)


# --- power and programs ---------------------------------------------------------------------------


def kill(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Cut the power."""
    require(cluster, host, "running")
    cluster.playground.kill(host)
    return Broken("", partial(start, cluster, host))


def kill_daemon(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """SIGKILL for the daemon."""
    require(cluster, host, "running")
    cluster.playground.stop_daemon(host, kill=True)
    return Broken("", partial(start, cluster, host))


def stop_daemon(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """SIGTERM for the daemon."""
    require(cluster, host, "running")
    cluster.playground.stop_daemon(host)
    return Broken("", partial(start, cluster, host))


def kill_leader(cluster: Cluster, host: str, rng: random.Random, spared: str = "") -> Broken:
    """SIGKILL for the daemon of whoever leads, says the first manager that answers.

    The leader ``spared`` is cut off instead.
    """
    for manager in sorted(cluster.managers, key=lambda name: name != host):
        with suppress(SwarmletError):
            if leader := cluster.leader(manager):
                fault, verb = (cut, "cut off") if leader == spared else (kill_daemon, "killed")
                lost = fault(cluster, leader, rng)
                return lost._replace(what=f"{leader} is {verb}", silenced={leader})
    raise Refused("nobody knows a leader")


def kill_engine(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """SIGKILL for the engine."""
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
    """SIGSTOP for the daemon, for a while."""
    require(cluster, host, "running")
    return _freeze(cluster.playground.host(host).daemon_pid, rng)


def freeze_engine(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """SIGSTOP for the engine, for a while."""
    require(cluster, host, "running")
    return _freeze(cluster.playground.host(host).engine_pid, rng)


def freeze(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """All processes of the host stand still, and its cable is pulled; the monkey goes on."""
    require(cluster, host, "running")
    seconds = rng.uniform(*STANDSTILL)
    spared = [
        found["Names"][0].rsplit(".", 1)[1]
        for found in cluster.containers_on(host, STEADY)
        if found["Created"] < dt.datetime.now(dt.UTC).timestamp() - KNOWN_AFTER
    ]
    still = Thread(target=cluster.playground.freeze, args=(host,), kwargs={"seconds": seconds})
    still.start()
    return Broken(f"for {seconds:.1f} s", still.join, spared=spared)


def kill_resolver(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """SIGKILL for the process that answers names."""
    pids = cluster.processes(host, "swarmlet.net.resolver")
    if not pids:
        raise Refused("there is no resolver")
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    return Broken("")


def kill_container(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """SIGKILL for a container."""
    require(cluster, host, "running")
    found = sorted(cluster.containers_on(host), key=lambda c: str(c["Names"]))
    if not found:
        raise Refused("there is no container")
    container = rng.choice(found)
    cluster.engine(host, "kill", container["Id"], check=False)
    return Broken(container["Names"][0])


def require(cluster: Cluster, host: str, state: str) -> None:
    """Raise Refused unless a host is in a state."""
    now = cluster.playground.host(host).state
    if now != state:
        raise Refused(f"{host} is {now}")


def start(cluster: Cluster, host: str) -> None:
    """Start what does not run of a host. Raises SwarmletError if its daemon ends at once."""
    if cluster.playground.host(host).state != "running":
        cluster.playground.start(host)


def try_to_start(cluster: Cluster, host: str) -> None:
    """The same, for a daemon that may have a reason to end. Its log is checked later."""
    with suppress(SwarmletError):
        start(cluster, host)


@contextmanager
def stopped(pid: int | None) -> Iterator[None]:
    """Let a process stand still for the length of a ``with`` block."""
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
    """Pull the cable."""
    cluster.playground.cut(host)
    return Broken("", partial(_plug, cluster, host))


def split(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Make two groups of hosts that do not hear each other."""
    others = [name for name in cluster.hosts if name != host]
    rng.shuffle(others)
    size = rng.randrange(0, len(others))
    cluster.playground.partition([host, *others[:size]], others[size:])
    site = cluster.playground.layout
    undo = partial(machine.run_quietly, ["nft", "delete", "table", "bridge", site.filter_table])
    return Broken(f"from {', '.join(others[size:])}", undo, silenced=cluster.hosts)


def deafen(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Drop what comes from another host: all of it, VXLAN only, or what daemons say to daemons."""
    other = rng.choice([name for name in cluster.hosts if name != host])
    what = rng.choice(("", "udp dport 4789", "tcp dport 2377", "tcp sport 2377"))
    rule = f"ip saddr {cluster.address(other)} {what} drop"
    undo = _refuse(cluster, host, "deafen", "input", rule)
    return Broken(f"to {what or 'all'} of {other}", undo, silenced={host, other})


def close(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Close a host's own port to all others; it can dial them."""
    return _one_way(cluster, host, rng, "close", "input", "iifname")._replace(silenced=())


def mute(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Keep a host from dialling the others; they can dial it."""
    return _one_way(cluster, host, rng, "mute", "output", "oifname")


def _one_way(
    cluster: Cluster, host: str, rng: random.Random, name: str, hook: str, device: str
) -> Broken:
    """Refuse connections to 2377/tcp in one direction: new ones, or those that exist, too."""
    what = rng.choice(("", "ct state new"))
    how = rng.choice(("drop", "reject with tcp reset"))
    rule = f"{device} eth0 tcp dport 2377 {what} {how}"
    return Broken(f"{what} {how}".strip(), _refuse(cluster, host, name, hook, rule))


def _refuse(cluster: Cluster, host: str, name: str, hook: str, rule: str) -> Undo:
    """Add a firewall of one rule to a host; return what removes it."""
    table = f"ip chaos-{name}"
    script = (
        f"add table {table}; add chain {table} refuse {{ type filter hook {hook} priority -10; }}; "
        f"add rule {table} refuse {rule}"
    )
    _run(cluster, host, "nft", script)

    def allow() -> None:
        if cluster.playground.host(host).state != "off":  # no boot finds it again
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
    """Who would know no manager's address if this host had another, or "".

    An operator must help then (docs/recovery.md).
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


#: What the hosts and the wires between them may suffer.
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

#: What a network must stand besides.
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
