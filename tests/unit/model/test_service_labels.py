"""One entry in the table of labels gives a flag, a key of stack files, and their checks."""

import pytest
from swarmlet.cli.errors import BadValue
from swarmlet.cli.service.edit import update_spec
from swarmlet.stack.problems import StackError

from tests.unit.stack.stacks import stack_of

JOB = "services:\n  a:\n    image: x\n    deploy:\n      mode: global-job\n      "


def test_flags_set_check_and_remove_labels():
    options = {"f_schedule": "@daily", "f_schedule_zone": "", "f_schedule_suspend": True}
    spec = update_spec({"Labels": {"swarmlet.schedule.zone": "UTC"}}, options)
    assert spec["Labels"] == {"swarmlet.schedule": "@daily", "swarmlet.schedule.suspend": "true"}
    with pytest.raises(BadValue, match="--schedule: bad hour"):
        update_spec({}, {"f_schedule": "0 25 * * *"})


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("x-swarmlet: {schedule: 0 25 * * *}", "deploy.x-swarmlet.schedule: bad hour"),
        ("labels: [swarmlet.schedule=0 25 * * *]", "deploy.labels.swarmlet.schedule: bad hour"),
        ("x-swarmlet: {shedule: 0 2 * * *}", "did you mean schedule?"),
    ],
)
def test_a_wrong_setting_is_reported_at_its_line(line, message):
    with pytest.raises(StackError) as error:
        stack_of(JOB + line)
    [problem] = error.value.problems
    assert problem.mark.line == 5
    assert message in problem.line


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("labels: [swarmlet.shedule=@daily]", "did you mean swarmlet.schedule?"),
        ("\n    labels: [swarmlet.schedule=@daily]", "has no effect on containers"),
    ],
)
def test_a_label_without_effect_gets_a_warning(line, message):
    [warning] = stack_of(JOB + line).warnings
    assert message in warning.message
