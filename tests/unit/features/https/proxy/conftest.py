import pytest

from tests.unit.features.https.proxy.rig import open_rig


@pytest.fixture
async def rig(tmp_path):
    async with open_rig(tmp_path / "proxy") as rig:
        yield rig
