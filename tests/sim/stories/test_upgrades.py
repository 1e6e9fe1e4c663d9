"""Stories of a cluster that begins to write a newer format."""

import pytest
from swarmlet.state import formats

from tests.sim.cluster.story import story

#: The format that the managers are taken to have in common.
COMMON = [formats.V0_3]


@pytest.fixture(autouse=True)
def _older_format(monkeypatch):
    monkeypatch.setattr(formats, "NEWEST", formats.V0_3)
    monkeypatch.setattr(formats, "common_format", lambda *_: COMMON[0])


@story(workers=1)
async def test_upgraded_nodes_are_known_to_check_readiness_once_the_format_is_raised(world):
    def are_new():
        return {node.description.checks_readiness for node in world.view.nodes()}

    assert (world.view.format, are_new()) == (formats.V0_3, {False})
    COMMON[0] = formats.V0_4
    try:
        await world.until(lambda: are_new() == {True}, within=30)
    finally:
        COMMON[0] = formats.V0_3
