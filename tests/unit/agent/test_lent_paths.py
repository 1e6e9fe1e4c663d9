"""What a node does with a folder that a client lends to its one-off."""

from unittest import mock

import pytest
from swarmlet.agent import lent_paths
from swarmlet.model.one_offs import LentPath


@pytest.mark.parametrize(("volume", "mode"), [("a" * 64, 0o777), ("shop_data", 0o700), ("", 0o700)])
async def test_a_folder_copied_into_a_one_off_is_made_world_writable_only_in_an_anonymous_volume(
    tmp_path, volume, mode
):
    tmp_path.chmod(0o700)
    engine = mock.AsyncMock()
    mount = {"Name": volume, "Source": str(tmp_path), "Destination": "/backup"}
    engine.inspect.return_value = {"Mounts": [mount]}
    await lent_paths.receive(engine, "one-off", LentPath("/backup"), mock.Mock())
    assert tmp_path.stat().st_mode & 0o777 == mode
