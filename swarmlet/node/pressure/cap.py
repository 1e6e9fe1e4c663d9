"""Limits the cgroup that holds a node's containers, so that the machine stays reachable.

The cgroup is the one in which running tasks are found. So no start of a container depends on the
cap: where it cannot be set, tasks run as they would without it, and ``doctor`` says why.
"""

from pathlib import Path
from typing import Final

import trio

from swarmlet.model.api.host_facts import TaskCapFacts
from swarmlet.model.pressure import Supply
from swarmlet.node.pressure.cgroups import CONTROLLERS, Cgroup
from swarmlet.node.pressure.core.shares import cap_of
from swarmlet.node.pressure.gauges import KernelGauges
from swarmlet.runtime import systemd

#: The slices in which systemd also runs the machine's services, logins and virtual machines.
_SHARED_SLICES: Final = frozenset({"system.slice", "user.slice", "machine.slice"})

_PROPERTIES: Final = {Supply.MEMORY: "MemoryMax", Supply.PROCESSES: "TasksMax"}

#: Timeout in seconds for systemctl.
_SYSTEMCTL_TIMEOUT: Final = 15.0

#: A cap is not set on tasks that have more than this share of it: the kernel would kill at once.
_FULLEST: Final = 7 / 8


class _NotCapped(Exception):
    """A cgroup cannot get its cap. The text says why."""


class TaskCap:
    def __init__(self, gauges: KernelGauges) -> None:
        self._gauges = gauges

    async def apply(self) -> TaskCapFacts:
        """Cap the cgroups of the running tasks. A lower limit is an admin's, and stays."""
        caps = dict.fromkeys(CONTROLLERS, 0)
        obstacles = []
        outside = dict.fromkeys(CONTROLLERS, 0)
        for supply in CONTROLLERS:
            parents = self._gauges.parents(supply)
            if not parents:
                obstacles.append(f"no cgroup counts the {supply} of containers")
            for parent, containers in sorted(parents.items()):
                around_daemon = self._gauges.shared_with_daemon(parent, supply)
                # A limit there would also hold what the cap is to protect.
                if parent.name in _SHARED_SLICES or parent in around_daemon:
                    outside[supply] += containers
                    continue
                try:
                    caps[supply] = await self._limit(parent, supply, around_daemon)
                except _NotCapped as exc:
                    obstacles.append(str(exc))
        return TaskCapFacts(
            memory=caps[Supply.MEMORY],
            processes=caps[Supply.PROCESSES],
            obstacle="; ".join(obstacles),
            outside=max(outside.values()),
        )

    async def _limit(self, group: Cgroup, supply: Supply, around_daemon: list[Cgroup]) -> int:
        """Give a cgroup its cap, and return the limit that it then has. Raises _NotCapped."""
        # In an LXC container, the machine is only as large as a cgroup around it.
        limits = filter(None, (above.limit(supply) for above in around_daemon))
        cap = cap_of(supply, min([self._gauges.machine_size(supply), *limits]))
        present = group.limit(supply)
        if present is not None and present <= cap:
            return present
        try:
            in_use = group.in_use(supply)
            if in_use > cap * _FULLEST:
                raise _NotCapped(
                    f"the containers have {supply.format_amount(in_use)} already, "
                    f"and the cap would be {supply.format_amount(cap)}"
                )
            await _write_limit(group, supply, cap)
        except OSError as exc:
            reason = exc.strerror or exc
            raise _NotCapped(f"the {supply} of {group.path} cannot be limited: {reason}") from exc
        if group.limit(supply) != cap:
            raise _NotCapped(f"the limit for the {supply} of {group.path} has no effect")
        return cap


async def _write_limit(group: Cgroup, supply: Supply, cap: int) -> None:
    """Set a limit until the next boot. Raises OSError."""
    if not group.name.endswith(".slice") or not systemd.is_running():
        path = Path(group.file(group.limit_name(supply)))
        await trio.to_thread.run_sync(path.write_text, str(cap))  # the kernel drops caches first
        return
    # systemd would undo a write to the cgroup at its next reload.
    command = ["systemctl", "set-property", "--runtime", "--", group.name]
    command.append(f"{_PROPERTIES[supply]}={cap}")
    with trio.move_on_after(_SYSTEMCTL_TIMEOUT):
        ended = await trio.run_process(command, capture_stderr=True, check=False)
        if ended.returncode:
            raise OSError(ended.stderr.decode(errors="replace").strip())
