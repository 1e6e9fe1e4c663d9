"""The chaos test's leak detection distinguishes leaks from normal fluctuation."""

import os
from contextlib import ExitStack

import pytest

from tests.e2e.chaos.disks import FILLER
from tests.e2e.chaos.trends import DESCRIPTORS, DISK, MEMORY, Sample, is_leak, measure, megabytes_in


def series(amount, seconds=1500):
    return [Sample(at, amount(at)) for at in range(0, seconds, 3)]


@pytest.mark.parametrize(
    ("resource", "amount"),
    [
        pytest.param(MEMORY, lambda at: 80 + at / 60, id="a megabyte a minute"),
        pytest.param(DESCRIPTORS, lambda at: 30 + at // 60, id="a descriptor a minute"),
        pytest.param(
            DISK, lambda at: at % 200 / 25 + at // 200 * 8, id="snapshots that leave files"
        ),
        pytest.param(MEMORY, lambda at: 300 if at == 30 else 80, id="once above the ceiling"),
    ],
)
def test_steady_growth_of_a_resource_is_a_leak(resource, amount):
    assert is_leak(series(amount), resource)


@pytest.mark.parametrize(
    ("resource", "amount"),
    [
        pytest.param(MEMORY, lambda at: 40 + min(at, 100) / 2, id="warming up"),
        pytest.param(MEMORY, lambda at: 80 if at < 500 else 100, id="one step"),
        pytest.param(DESCRIPTORS, lambda at: 30 + (at % 60 < 30) * at / 10, id="higher peaks"),
        pytest.param(DISK, lambda at: at % 200 / 25, id="a log between snapshots"),
    ],
)
def test_resource_use_that_falls_back_or_levels_off_is_no_leak(resource, amount):
    assert not is_leak(series(amount), resource)


def test_a_short_series_of_samples_is_not_judged_a_leak():
    assert not is_leak(series(lambda at: 80 + at / 5, seconds=400), MEMORY)


def test_memory_and_descriptors_of_a_process_are_measured():
    before = measure(os.getpid())
    with ExitStack() as stack:
        for _ in range(50):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        ballast = b"x" * (64 << 20)
        after = measure(os.getpid())
        del ballast
    assert after[DESCRIPTORS] - before[DESCRIPTORS] > 25
    assert after[MEMORY] - before[MEMORY] > 32


def test_disk_use_excludes_the_file_that_simulates_a_full_disk(tmp_path):
    (tmp_path / "raft").mkdir()
    for name in ("raft/wal", "node.json", FILLER):
        with (tmp_path / name).open("wb") as file:
            file.write(os.urandom(1 << 20))
            os.fsync(file)
    assert megabytes_in(tmp_path) == pytest.approx(2, abs=0.4)
