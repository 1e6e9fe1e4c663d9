"""The verdict on a deployer's operation on volumes."""

import pytest
from swarmlet.control.access.denials import StackScope
from swarmlet.control.access.volumes import operation_denials
from swarmlet.model.volumes.records import NO_DATA, BackupSpec, OperationKind, VolumeOperation

from tests.fakes.deployers import shop_world


@pytest.mark.parametrize(
    ("companion", "is_refused"), [("shop_old_wal", False), (NO_DATA, False), ("blog_wal", True)]
)
def test_all_source_volumes_of_a_restore_must_belong_to_the_stack(companion, is_refused):
    """The request names only shop_old. The others are found by their labels, on the node."""
    sources = {"shop_data": "shop_old", "shop_wal": companion}
    restore = VolumeOperation(
        kind=OperationKind.RESTORE,
        target="w1",
        names=("shop_data",),
        backup=BackupSpec(repository="", sources=sources),
    )
    denials = list(operation_denials(StackScope(shop_world().store, "shop"), restore))
    assert bool(denials) == is_refused
    assert all(companion in denial.reason for denial in denials)
