"""Old cycles are freed, and nothing else is."""

import gc
import sys
import weakref
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from swarmlet import garbage


@pytest.mark.parametrize("large", [False, True])
async def test_old_cycles_are_freed_and_in_batches_if_the_heap_is_large(
    large, nursery, monkeypatch
):
    class Link:
        def __init__(self, other=None):
            self.cycle = ({"back": self}, other)

    sizes, collect_batch = [], garbage._collect_batch

    async def hold(_links):
        await trio.sleep_forever()

    def counting(batch):
        sizes.append(sum(type(item) is Link for item in batch))
        collect_batch(batch)

    monkeypatch.setattr(garbage, "LARGE_HEAP", 0 if large else sys.maxsize)
    monkeypatch.setattr(garbage, "_BATCH", 30)
    monkeypatch.setattr(garbage, "_collect_batch", counting)
    live = [Link() for _ in range(100)]
    nursery.start_soon(hold, live)
    dead = [Link(live)]
    dead += [Link(dead[0]) for _ in range(99)]
    alive = weakref.WeakSet(live + dead)
    gc.collect(1)
    dead.clear()
    gc.collect(1)
    assert len(alive) == 200
    await garbage.collect()
    assert set(alive) == {link.cycle[0]["back"] for link in live}
    assert sum(sizes) == (100 if large and garbage.CAN_SLICE else 0)
    assert max(sizes, default=0) < 30


def test_a_collection_holds_no_tuple_and_no_view_that_is_in_use():
    steps, buffer = garbage._steps([]), bytearray(1)
    view = memoryview(buffer)
    assert len(tuple(next(steps) if number == 5 else [] for number in range(50))) == 50
    del view
    buffer.extend(bytes(100))
    steps.close()


async def test_young_cycles_are_freed_after_some_work_and_without_python_s_trigger(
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


async def test_old_garbage_is_collected_only_after_the_heap_has_grown(
    autojump_clock, nursery, monkeypatch
):
    heap, collected_at = [100], []

    async def collect():
        collected_at.append(heap[-1])

    monkeypatch.setattr(sys, "getallocatedblocks", lambda: heap[-1])
    monkeypatch.setattr(garbage, "collect", collect)
    nursery.start_soon(garbage.run)
    await trio.sleep(1)
    for blocks in (120, 130, 160, 170):
        heap.append(blocks)
        await trio.sleep(garbage.CHECK_INTERVAL)
    assert collected_at == [130, 170]
