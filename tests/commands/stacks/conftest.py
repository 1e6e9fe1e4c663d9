"""A cluster on which the stack ``shop`` is not deployed yet."""

import pytest

from tests.commands.polls import polls_each_second  # noqa: F401 - a fixture
from tests.commands.stacks.shop import Shop


@pytest.fixture
def shop(cluster):
    return Shop(cluster)
