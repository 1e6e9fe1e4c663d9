"""Generated names for unnamed services."""

import random

from swarmlet.model.ids import generate_name, is_service_name, new_id


def test_generated_names_are_valid_service_names_and_mostly_distinct():
    rng = random.Random(1)
    names = [generate_name(new_id(rng)) for _ in range(500)]
    assert all(map(is_service_name, names))
    assert len(set(names)) > 400
