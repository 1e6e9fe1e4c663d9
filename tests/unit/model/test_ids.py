"""Names for services that nobody named."""

import random

from swarmlet.model.ids import generate_name, is_service_name, new_id


def test_every_identifier_has_a_name_that_a_service_may_have():
    rng = random.Random(1)
    names = [generate_name(new_id(rng)) for _ in range(500)]
    assert all(map(is_service_name, names))
    assert len(set(names)) > 400
