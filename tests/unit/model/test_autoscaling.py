"""The labels of autoscaling."""

import pytest
from msgspec.structs import replace
from swarmlet.model import service_labels
from swarmlet.model.autoscaling import scaling_policy
from swarmlet.model.specs import ResourceRequirements, Resources

from tests.fakes.scaling import scale_labels
from tests.fakes.world import a_service


def spec_with(replicas=1, **labels):
    """An autoscaled spec that reserves one CPU and may use two."""
    spec = a_service(replicas=replicas, labels=scale_labels(**{"max": 5, "cpu": 1} | labels)).spec
    resources = ResourceRequirements(
        reservations=Resources(nano_cpus=10**9), limits=Resources(nano_cpus=2 * 10**9)
    )
    return replace(spec, task_template=replace(spec.task_template, resources=resources))


@pytest.mark.parametrize(
    ("labels", "reason"),
    [
        ({"replicas": None}, "only a replicated service"),
        ({"min": 6}, "must not be above"),
        ({"min": 1, "max": None}, "needs swarmlet.scale.max"),
        ({"max": 100_001}, "between 1 and 100000"),
        ({"cpu": None}, "needs a target"),
        ({"cpu": "0%"}, "above 0"),
        ({"memory": "50%"}, "reservation or limit"),
        ({"rate": "nan"}, "a number above 0"),
        ({"rate": 5}, "needs a published port"),
        ({"min": 0}, "nothing could wake"),
        ({"query": "up"}, "needs swarmlet.prometheus"),
        ({"up_limit": "4"}, "such as 2/1m"),
        ({"interval": "0s"}, "between 1s and 1h"),
    ],
)
def test_invalid_scaling_labels_give_one_error_and_no_policy(labels, reason):
    [(_, message)] = service_labels.problems(spec_with(**labels))
    assert reason in message
    assert scaling_policy(spec_with(**labels)) is None


@pytest.mark.parametrize(
    ("labels", "reason"),
    [
        ({"cpu": 60}, "did you mean 60%?"),
        ({"cpu": "190%"}, "never grows"),
        ({"max": None}, "has no effect"),
        ({"idle": "1m"}, "has no effect"),
    ],
)
def test_likely_mistakes_in_scaling_labels_get_a_warning(labels, reason):
    [(_, message)] = service_labels.warnings(spec_with(**labels))
    assert reason in message


def test_a_cpu_percentage_refers_to_the_reservation_or_else_the_limit():
    spec = spec_with(cpu="50%")
    assert scaling_policy(spec).targets[0].value == 0.5e9
    resources = replace(spec.task_template.resources, reservations=None)
    spec = replace(spec, task_template=replace(spec.task_template, resources=resources))
    assert scaling_policy(spec).targets[0].value == 1e9
