"""Generic resources: what is free, what is chosen, and what a container is told."""

from swarmlet.model.generic_resources import ResourceInventory, count_by_kind, resource_env

from tests.fakes.world import counted, named


def test_named_ones_are_given_in_order_and_counted_ones_by_number():
    free = ResourceInventory((*named("gpu", "a", "b", "c"), *counted("ssd", 4)))
    assert free.claim((*named("gpu", "b"), *counted("ssd", 1)))
    assert free.choose((*counted("gpu", 2), *counted("ssd", 3))) == (
        *named("gpu", "a", "c"),
        *counted("ssd", 3),
    )
    assert free.choose(counted("gpu", 3)) is None
    assert free.choose(counted("ssd", 4)) is None
    assert free.choose(counted("fpga", 1)) is None
    assert free.choose(()) == ()


def test_who_asks_for_a_name_gets_that_one():
    free = ResourceInventory(named("gpu", "a", "b"))
    assert free.choose(named("gpu", "b")) == named("gpu", "b")
    assert free.choose((*counted("gpu", 1), *named("gpu", "a"))) == named("gpu", "a", "b")
    assert free.choose((*counted("gpu", 2), *named("gpu", "a"))) is None
    assert free.choose(named("gpu", "c")) is None


def test_what_an_engine_lost_is_told():
    free = ResourceInventory((*named("gpu", "a"), *counted("ssd", 1)))
    assert not free.claim(named("gpu", "gone"))
    assert not free.claim(counted("ssd", 2))
    assert free.choose(counted("gpu", 1)) == named("gpu", "a")
    assert free.choose(counted("ssd", 1)) is None


def test_amounts_add_up_and_nothing_is_no_amount():
    given = (*named("gpu", "a", "b"), *counted("ssd", 2), *counted("ssd", 1), *counted("fpga", 0))
    assert count_by_kind(given) == {"gpu": 2, "ssd": 3}


def test_a_container_finds_its_resources_in_its_environment():
    held = (*named("gpu", "UUID1", "UUID2"), *counted("ssd", 2))
    assert resource_env(held) == ["DOCKER_RESOURCE_GPU=UUID1,UUID2", "DOCKER_RESOURCE_SSD=2"]
    assert resource_env(()) == []
