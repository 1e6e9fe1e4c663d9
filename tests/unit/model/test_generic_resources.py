"""Generic resources: counting, assignment to tasks, and a container's environment variables."""

from swarmlet.model.generic_resources import ResourceInventory, count_by_kind, resource_env

from tests.fakes.world import counted, named


def test_named_resources_are_assigned_in_order_and_counted_ones_by_number():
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


def test_a_request_for_a_named_resource_gets_that_resource():
    free = ResourceInventory(named("gpu", "a", "b"))
    assert free.choose(named("gpu", "b")) == named("gpu", "b")
    assert free.choose((*counted("gpu", 1), *named("gpu", "a"))) == named("gpu", "a", "b")
    assert free.choose((*counted("gpu", 2), *named("gpu", "a"))) is None
    assert free.choose(named("gpu", "c")) is None


def test_claiming_a_resource_that_the_node_no_longer_has_fails():
    free = ResourceInventory((*named("gpu", "a"), *counted("ssd", 1)))
    assert not free.claim(named("gpu", "gone"))
    assert not free.claim(counted("ssd", 2))
    assert free.choose(counted("gpu", 1)) == named("gpu", "a")
    assert free.choose(counted("ssd", 1)) is None


def test_resources_are_summed_by_kind_and_zero_counts_are_omitted():
    given = (*named("gpu", "a", "b"), *counted("ssd", 2), *counted("ssd", 1), *counted("fpga", 0))
    assert count_by_kind(given) == {"gpu": 2, "ssd": 3}


def test_a_container_finds_its_resources_in_its_environment():
    held = (*named("gpu", "UUID1", "UUID2"), *counted("ssd", 2))
    assert resource_env(held) == ["DOCKER_RESOURCE_GPU=UUID1,UUID2", "DOCKER_RESOURCE_SSD=2"]
    assert resource_env(()) == []
