"""A service's history of changes stays within its size limits, and is accurate."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.model.objects import Author
from swarmlet.state import history
from swarmlet.state.commands import PutService

from tests.fakes.world import World, a_service

ANN = Author(user="ann")

#: Bytes of a label: usual ones, and such that a few or none of them are kept.
sizes = st.sampled_from([1, 100, 2_000, 15_000, history.SPEC_BYTES])


@given(st.lists(sizes, min_size=1, max_size=history.KEPT + 10))
def test_service_history_keeps_the_latest_specs_within_its_size_limits(changes):
    world = World()
    specs = [a_service().spec]
    for number, size in enumerate(changes):
        specs.append(replace(specs[0], labels={"x": f"{number}{'.' * size}"}))
        old = world.store.service("web")
        service = replace(a_service(), spec=specs[-1])
        world.ok(PutService(service=service, expect=old.version if old else 0, author=ANN))
    kept = world.store.history("web")
    assert len(kept) == min(len(changes), history.KEPT)
    assert sum(len(one.before or b"") for one in kept) <= history.SPEC_BYTES
    known = True
    for number, step in enumerate(history.spec_changes(world.store, world.found())):
        assert step.revision.version == len(changes) - number
        assert step.created == (step.revision.version == 1)
        assert step.after in ((specs[-1 - number],) if known else (None,))
        known = step.before is not None
        assert not known or step.before == specs[-2 - number]
