"""Fake /proc and /sys files for :mod:`swarmlet.agent.usage`, in a temporary folder."""

from pathlib import Path

from swarmlet.agent.usage import KernelCounters
from swarmlet.runtime.clock import SECOND

# Clock ticks per second in CPU counters.
TICKS = 100

_DEVICES = "Inter-|\n face |\n"


class FakeKernel:
    """Writes the kernel counters of a host and its containers; ``now`` is its clock."""

    def __init__(self, root: Path, *, unified: bool = True) -> None:
        self.root = root
        self.unified = unified
        self.now = 100.0
        self.counters = KernelCounters(root, clock=lambda: self.now)
        for device in ("class/net/eth0", "block/vda"):
            (root / "sys" / device / "device").mkdir(parents=True)
        self.write("proc/self/ns/net", "")
        self.host()

    def write(self, name: str, text: str) -> None:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def host(self, *, cpu: float = 0, memory: int = 0, traffic: int = 0, disk: int = 0) -> None:
        """Set the host's counters: CPU seconds, KiB of memory, network bytes and disk sectors."""
        self.write("proc/stat", f"cpu  {round(cpu * TICKS)} 0 0 900 0 0 0 0 0 0\n")
        self.write("proc/meminfo", f"MemTotal: 9000 kB\nMemAvailable: {9000 - memory} kB\n")
        cards = f"  eth0: {traffic} 0 0 0 0 0 0 0 {traffic} 0\n"
        bridges = "docker0: 5 0 0 0 0 0 0 0 5 0\n"
        self.write("proc/self/net/dev", _DEVICES + cards + bridges)
        disks = [f"253 0 {name} 0 0 {disk} 0 0 0 {disk}\n" for name in ("vda", "vda1", "dm-0")]
        self.write("proc/diskstats", "".join(disks))

    def container(
        self, ident: str, pid: int, *, cpu: float = 0, memory: int = 0, traffic: int = 0, kills=0
    ) -> None:
        """Set a container's counters: CPU seconds, bytes of memory, and network bytes."""
        nanos = round(cpu * SECOND)
        if self.unified:
            self.write(f"proc/{pid}/cgroup", f"0::/docker/{ident}\n")
            files = {
                "cpu.stat": f"usage_usec {nanos // 1000}\n",
                "memory.current": f"{memory + 5}\n",
                "memory.stat": "inactive_file 5\n",
                "memory.events": f"oom 9\noom_kill {kills}\n",
            }
        else:
            names = enumerate(("cpuacct", "memory", "blkio"))
            lines = (f"{number}:{name}:/docker/{ident}\n" for number, name in names)
            self.write(f"proc/{pid}/cgroup", "".join(lines))
            files = {
                "cpuacct.usage": f"{nanos}\n",
                "memory.usage_in_bytes": f"{memory + 5}\n",
                "memory.stat": "total_inactive_file 5\n",
                "memory.oom_control": f"oom_kill_disable 1\noom_kill {kills}\n",
            }
        for name, text in files.items():
            kind = "" if self.unified else name.partition(".")[0]
            self.write(f"sys/fs/cgroup/{kind}/docker/{ident}/{name}", text)
        self.write(f"proc/{pid}/ns/net", "")
        line = f"eth0: {traffic} 0 0 0 0 0 0 0 {traffic} 0\n"
        self.write(f"proc/{pid}/net/dev", _DEVICES + line)

    def memory_peak(self, ident: str, memory: int) -> None:
        """Set the most bytes that a container has had, beside its page cache."""
        if self.unified:
            path = f"docker/{ident}/memory.peak"
        else:
            path = f"memory/docker/{ident}/memory.max_usage_in_bytes"
        self.write(f"sys/fs/cgroup/{path}", f"{memory + 5}\n")
