"""Gives the hosts that run systemd their share of a busy machine's processors.

With cgroup v1, all such hosts and all containers share the weight of one cgroup, while each daemon
and engine of the other hosts has that weight alone (autogroups, in sched(7)). Managers under
systemd then wait so long for a processor that they lose their leader. With cgroup v2, all hosts are
in that cgroup, and share alike.
"""

from swarmlet.playground import cgroups
from swarmlet.playground.layout import CGROUP_ROOT

#: The default weight, times the number of other programs that usually wait for a processor.
SHARES = 1024 * 4


def raise_processor_share() -> None:
    """Raise the CPU weight of the cgroup that holds all playgrounds.

    Call this after each playground's start, because the cgroup goes away with the last playground.
    """
    for root, _ in cgroups.hierarchies():
        shares = root / CGROUP_ROOT / "cpu.shares"
        if shares.exists():
            shares.write_text(str(SHARES))
