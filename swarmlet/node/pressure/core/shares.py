"""How much of a machine's memory and processes its tasks leave to the machine itself. Pure."""

from typing import Final

from swarmlet.model.pressure import Supply

_MIB: Final = 1 << 20

#: The engine, swarmlet, systemd and sshd need about this much. The kernel's part grows with the
#: machine.
_PROGRAMS: Final = 256 * _MIB
_KERNEL_SHARE: Final = 1 / 32
_MOST_MEMORY: Final = 2048 * _MIB

#: The engine has about a dozen threads for each container, outside the container's cgroup.
_MOST_PROCESSES: Final = 4_096


def kept_for_machine(supply: Supply, size: int) -> int:
    """A very small machine keeps less than it would like, or it could run no task at all."""
    if supply is Supply.PROCESSES:
        return min(size // 4, _MOST_PROCESSES)
    return int(min(_PROGRAMS + size * _KERNEL_SHARE, size / 3, _MOST_MEMORY))


def cap_of(supply: Supply, size: int) -> int:
    """What all tasks together may have of a machine of this size."""
    cap = size - kept_for_machine(supply, size)
    # The kernel rounds to pages, and the cap must read back as it was set.
    return cap - cap % _MIB if supply is Supply.MEMORY else cap
