"""What a manager makes of the error in a node's reply."""

import pytest
from swarmlet.features.volumes.messages import RepositoryDamaged, require_success
from swarmlet.model.volumes.checks import Damage
from swarmlet.model.volumes.requests import VolumeReply


def test_the_damage_that_a_node_has_met_is_raised_with_its_error():
    damage = Damage(reason="the store has lost data")
    with pytest.raises(RepositoryDamaged) as failure:
        require_success(VolumeReply(error="the backup is damaged", damage=damage))
    assert failure.value.damage == damage
