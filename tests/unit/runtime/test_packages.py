"""The command that installs a missing program."""

import pytest
from swarmlet.features.volumes.node import uploads
from swarmlet.runtime import packages


@pytest.mark.parametrize("manager", [packages.APT, packages.DNF])
@pytest.mark.parametrize("program", uploads._COMPRESSORS.values())
def test_each_program_that_unpacks_an_upload_has_a_package(program, manager):
    assert f"sudo {manager} install {program}" in packages.install_command([program], manager)
