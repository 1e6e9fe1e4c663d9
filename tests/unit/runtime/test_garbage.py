"""When reference cycles are collected, and that free memory returns to the system."""

import gc
import mmap
import platform
import subprocess
import sys
import weakref
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from swarmlet.runtime import garbage


async def test_young_gc_generations_are_collected_after_some_cpu_time(
    nursery, monkeypatch, request
):
    class Link:
        pass

    worked = [0.0]
    monkeypatch.setattr(garbage, "time", SimpleNamespace(process_time=lambda: worked[-1]))
    gc.disable()
    request.addfinalizer(gc.enable)
    nursery.start_soon(garbage.run)
    await trio.testing.wait_all_tasks_blocked()
    link = Link()
    link.cycle, alive = link, weakref.ref(link)
    del link
    await trio.testing.wait_all_tasks_blocked()
    assert alive() is not None
    worked.append(garbage.YOUNG_INTERVAL)
    await trio.testing.wait_all_tasks_blocked()
    assert alive() is None


@pytest.mark.parametrize(
    ("sizes", "interval", "expected", "releases"),
    [
        pytest.param((1000, 1200, 1300, 1600, 1700), garbage.CHECK_INTERVAL, [1300, 1700], 0),
        pytest.param((450, 453, 456, 459, 462), garbage.SMALL_CHECK_INTERVAL, [456, 462], 4),
    ],
    ids=["a large heap", "a small heap"],
)
async def test_old_garbage_is_collected_only_after_the_heap_has_grown(
    *, sizes, interval, expected, releases, autojump_clock, nursery, monkeypatch
):
    heap, collected_at, released_at = [sizes[0]], [], []

    def collect(generation=2):
        if generation == 2:
            collected_at.append(heap[-1])

    monkeypatch.setattr(sys, "getallocatedblocks", lambda: heap[-1] * 1000)
    monkeypatch.setattr(gc, "collect", collect)
    monkeypatch.setattr(garbage, "release_free_memory", lambda: released_at.append(heap[-1]))
    nursery.start_soon(garbage.run)
    await trio.sleep(1)
    for thousands in sizes[1:]:
        heap.append(thousands)
        await trio.sleep(interval)
    assert collected_at == expected
    assert len(released_at) == releases


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_free_pages_between_used_ones_return_to_the_system():
    def resident():
        return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

    buffers = [b"x" * size for size in [60_000] * 2000]  # small ones would go into older holes
    del buffers[::2]
    before = resident()
    garbage.release_free_memory()
    assert before - resident() > 20_000_000


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_threads_share_one_malloc_arena():
    script = (
        "import ctypes, threading; from swarmlet.runtime import garbage; garbage.configure(); "
        "thread = threading.Thread(target=bytearray, args=(4096,)); thread.start(); thread.join(); "
        "ctypes.CDLL(None).malloc_stats()"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert done.stderr.count("Arena ") == 1
