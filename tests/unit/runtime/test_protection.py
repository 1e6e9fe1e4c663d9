"""Which processes are protected from busy tasks. Folders stand in for cgroups."""

import mmap
import os
import re
import subprocess
from pathlib import Path

import pytest
from swarmlet.runtime import protection

IN_THE_UNIT = "0::/system.slice/swarmletd.service\n"
IN_THE_UNIT_WITH_CGROUP_V1 = "2:cpu:/\n1:name=systemd:/system.slice/swarmletd.service\n"
IN_A_PLAYGROUND = "0::/swarmlet-playground/lab/m1\n"
BULK_WORK = "cgroup/system.slice/swarmlet-bulk-work"


def write(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def run(*command: str) -> subprocess.CompletedProcess[str]:
    argv = protection.unprotected(*command)
    return subprocess.run(argv, capture_output=True, text=True, check=False)


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(protection, "PROC", tmp_path / "proc")
    monkeypatch.setattr(protection, "CGROUPS", tmp_path / "cgroup")
    write(tmp_path / "proc/self/oom_score_adj", "-900\n")
    return tmp_path


def test_the_children_of_an_unprotected_program_are_killed_first_too():
    assert run("sh", "-c", "cat /proc/self/oom_score_adj & wait").stdout == "1000\n"


def test_an_unprotected_program_gets_its_arguments_unchanged():
    words = ["two words", "$HOME", "'\"", "*", "", "-x"]
    assert run("printf", r"%s\n", *words).stdout.splitlines() == words


def test_an_unprotected_program_leaves_the_cgroup_of_the_unit(root):
    write(root / "proc/self/cgroup", IN_THE_UNIT)
    with subprocess.Popen(protection.unprotected("true")) as process:
        pass
    assert (root / BULK_WORK / "cgroup.procs").read_text() == f"{process.pid}\n"


@pytest.mark.parametrize("cgroups", [IN_A_PLAYGROUND, IN_THE_UNIT_WITH_CGROUP_V1])
def test_a_child_program_keeps_its_cgroup_in_a_playground_and_with_cgroup_v1(root, cgroups):
    write(root / "proc/self/cgroup", cgroups)
    assert run("true").returncode == 0
    assert not (root / BULK_WORK).exists()


def test_a_program_that_may_not_leave_its_cgroup_runs_without_a_complaint(root):
    write(root / "proc/self/cgroup", IN_THE_UNIT)
    write(root / "cgroup", "a file, in which no folder can be made")
    done = run("sh", "-c", "echo own error >&2; exit 3")
    assert (done.returncode, done.stderr) == (3, "own error\n")


@pytest.mark.parametrize(
    ("cgroups", "hierarchy"),
    [(IN_THE_UNIT, "cgroup"), (IN_THE_UNIT_WITH_CGROUP_V1, "cgroup/systemd")],
)
def test_a_process_that_survived_the_upgrade_is_protected_like_the_daemon(root, cgroups, hierarchy):
    write(root / "proc/self/cgroup", cgroups)
    members = root / hierarchy / "system.slice/swarmletd.service/cgroup.procs"
    write(members, "41\n42\n43\n")  # the first has ended
    proxy = write(root / "proc/42/oom_score_adj", "0\n")
    rsync = write(root / "proc/43/oom_score_adj", "1000\n")
    protection.complete()
    assert (proxy.read_text(), rsync.read_text()) == ("-900\n", "1000\n")


def test_the_daemon_of_a_playground_leaves_the_processes_of_the_machines_daemon_alone(root):
    write(root / "proc/self/cgroup", IN_A_PLAYGROUND)
    write(root / "cgroup/system.slice/swarmletd.service/cgroup.procs", "42\n")
    score = write(root / "proc/42/oom_score_adj", "0\n")
    protection.complete()
    assert score.read_text() == "0\n"


@pytest.mark.parametrize(("percent", "is_short"), [("0.35", False), ("61.20", True)])
def test_memory_is_short_while_processes_wait_for_it(root, percent, is_short):
    report = f"some avg10={percent} avg60=30.00 avg300=0.00 total=1\nfull avg10=0.00\n"
    write(root / "proc/pressure/memory", report)
    assert protection.is_memory_short() is is_short


@pytest.mark.usefixtures("root")
def test_memory_is_not_called_short_on_a_kernel_without_pressure_figures():
    assert not protection.is_memory_short()


@pytest.fixture
def systemctl_calls(root, monkeypatch):
    """The file in which a stand-in for systemctl notes its arguments."""
    calls = write(root / "calls", "")
    write(root / "bin/systemctl", f'#!/bin/sh\necho "$@" >>{calls}\n').chmod(0o755)
    monkeypatch.setenv("PATH", str(root / "bin"))
    write(root / "proc/self/cgroup", IN_THE_UNIT)
    return calls


@pytest.mark.parametrize(("machine_mib", "reserve_mib"), [(480, 160), (960, 300), (64_000, 300)])
def test_the_system_slice_and_the_engine_get_memory_reserves_that_fit_the_machine(
    root, systemctl_calls, monkeypatch, machine_mib, reserve_mib
):
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": machine_mib, "SC_PAGE_SIZE": 1 << 20}.get)
    write(root / "cgroup/system.slice/memory.min", "0\n")
    write(root / "cgroup/system.slice/docker.service/memory.min", "0\n")
    protection.complete()
    assert systemctl_calls.read_text().splitlines() == [
        f"set-property --runtime system.slice MemoryMin={reserve_mib << 20}",
        f"set-property --runtime docker.service MemoryMin={100 << 20}",
    ]


def test_a_reserve_that_the_administrator_has_chosen_stays(root, systemctl_calls):
    write(root / "cgroup/system.slice/memory.min", "4096\n")
    protection.complete()
    assert not systemctl_calls.read_text()


@pytest.mark.skipif(not Path("/proc/self/smaps").exists(), reason="needs Linux")
@pytest.mark.parametrize(
    ("cgroups", "access", "is_locked"),
    [
        (IN_THE_UNIT, mmap.ACCESS_COPY, True),
        (IN_THE_UNIT, mmap.ACCESS_WRITE, False),
        (IN_A_PLAYGROUND, mmap.ACCESS_COPY, False),
    ],
    ids=["library", "shared data", "library in a playground"],
)
def test_the_daemon_locks_its_libraries_in_memory_but_not_its_data(
    root, cgroups, access, is_locked
):
    """The kernel is real. The daemon is shown only the heap and one file, to spare this process."""
    write(root / "proc/self/cgroup", cgroups)
    path = write(root / "a file", "code")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0, access=access):
        lines = Path("/proc/self/maps").read_text().splitlines()
        shown = [line for line in lines if line.endswith((str(path), "[heap]"))]
        write(root / "proc/self/maps", "\n".join(shown))
        protection.complete()
        assert ("lo" in mapping_flags(str(path))) is is_locked
        assert "lo" not in mapping_flags("[heap]")


def mapping_flags(name: str) -> list[str]:
    details = Path("/proc/self/smaps").read_text().partition(name)[2]
    return re.findall(r"VmFlags:(.*)", details)[0].split()
