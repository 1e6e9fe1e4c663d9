"""The 19 known bugs of PySyncObj 0.3.17: each shows in the stock library, and not in our core."""

from unittest import mock

import pysyncobj.pickle
import pytest

from tests.sim.cured import CURED
from tests.sim.stock import STOCK, stock_library


def test_each_pysyncobj_bug_is_tried_on_the_stock_library_and_on_our_core():
    assert list(STOCK) == list(CURED)
    assert len(STOCK) == 19


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # the stock journal closes nothing
@pytest.mark.parametrize("hole", STOCK)
def test_stock_pysyncobj_has_the_bug(hole, tmp_path):
    with stock_library():
        assert STOCK[hole](tmp_path)


@pytest.mark.parametrize("hole", CURED)
def test_our_raft_core_does_not_have_the_pysyncobj_bug(hole):
    """The same scenario does no damage, and uses no pickle."""
    with (
        mock.patch.object(pysyncobj.pickle, "loads", side_effect=AssertionError),
        mock.patch.object(pysyncobj.pickle, "dumps", side_effect=AssertionError),
        mock.patch("pickle.loads", side_effect=AssertionError),
    ):
        assert not CURED[hole]()
