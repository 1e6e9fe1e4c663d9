"""The JSON form of objects that no recorded response of Docker covers."""

from swarmlet.api.core import shapes

from tests.fakes.wire import wire
from tests.fakes.world import World, a_node, a_service, counted, named


def test_node_and_task_json_include_generic_resources():
    world = World()
    world.nodes(a_node("n0", generic=(*named("gpu", "a", "b"), *counted("ssd", 3))))
    world.service(a_service(replicas=1, generic=(*counted("gpu", 1), *counted("ssd", 2))))
    world.settle()
    node = world.store.node("n0")
    assert node is not None
    resources = wire(shapes.api_node(node, None, {}))["Description"]["Resources"]
    assert list(resources["GenericResources"]) == [
        {"NamedResourceSpec": {"Kind": "gpu", "Value": "a"}},
        {"NamedResourceSpec": {"Kind": "gpu", "Value": "b"}},
        {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 3}},
    ]
    (task,) = world.wanted()
    assert wire(shapes.api_task(task, world.store))["AssignedGenericResources"] == [
        {"NamedResourceSpec": {"Kind": "gpu", "Value": "a"}},
        {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 2}},
    ]
