"""The warnings about a service's volumes do not compare it with every other service."""

from types import SimpleNamespace
from unittest import mock

import pytest
from swarmlet.control.volumes import notes
from swarmlet.model.specs import ContainerSpec, Mount, ServiceSpec, TaskSpec
from swarmlet.model.volumes import labels


def spec_with_volume(name, volume, policy):
    container = ContainerSpec(image="db:1", mounts=(Mount(type="volume", source=volume),))
    template = TaskSpec(container_spec=container)
    return ServiceSpec(name=name, labels={labels.POLICY.name: policy}, task_template=template)


@pytest.mark.parametrize("asked", ["owner", "writer"])
def test_a_foreign_writer_is_found_without_comparing_the_services_that_follow_volumes(asked):
    specs = {f"db{n}": spec_with_volume(f"db{n}", f"data{n}", "move") for n in range(50)}
    specs["owner"] = spec_with_volume("owner", "data", "move")
    specs["writer"] = spec_with_volume("writer", "data", "none")
    view = SimpleNamespace(services=lambda: [SimpleNamespace(spec=spec) for spec in specs.values()])
    with mock.patch.object(labels, "contested_sources", wraps=labels.contested_sources) as compare:
        [warning] = notes._writer_warnings(view, specs[asked])
    assert "service writer" in warning
    assert asked == "writer" or compare.call_count == 2
