"""What a client without the right to read values gets of a stack's history."""

import msgspec
from swarmlet.model.access.hidden_values import ValueHider
from swarmlet.model.specs import ContainerSpec, ServiceSpec, TaskSpec
from swarmlet.model.stacks import Deployment, ServiceChange


def test_no_spec_or_login_of_a_change_shows_its_values():
    container = ContainerSpec(image="app:1", env=("PASSWORD=tulip",))
    spec = ServiceSpec(name="shop_web", task_template=TaskSpec(container_spec=container))
    samples = {bytes: msgspec.msgpack.encode(spec), str: "tulip"}
    fields = msgspec.structs.fields(ServiceChange)
    change = ServiceChange(**{f.name: samples[f.type] for f in fields if f.type in samples})
    hidden = ValueHider(b"key").deployment(Deployment(id="d", changes={"shop_web": change}))
    shown = msgspec.msgpack.encode(hidden)
    assert b"PASSWORD=<hidden:" in shown
    assert b"tulip" not in shown
