"""A task that works stops only for a successor that can start."""

import trio

from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.story import story


@story(workers=1)
async def test_a_database_keeps_running_through_an_update_to_a_missing_image_until_it_is_corrected(
    world,
):
    await world.create(writer_spec("db", "rows", {}))
    (machine,) = world.running("db")
    (old,) = machine.engine.running("db")
    assert await world.automation.edit("db", image="missing:1")
    await world.until(lambda: world.view.service_by_name("db").is_paused)
    await trio.sleep(10)
    assert machine.engine.running("db") == [old]
    assert await world.automation.edit("db", image="writes:2")
    await world.until(lambda: not world.view.service_by_name("db").has_open_update)
    assert world.running("db") == [machine]
    assert machine.engine.running("db") != [old]
