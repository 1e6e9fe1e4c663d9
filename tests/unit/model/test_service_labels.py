"""One entry in the table of labels gives a flag, a key of stack files, and their checks."""

import importlib
import re
from pathlib import Path

import pytest
import swarmlet
from swarmlet.cli.common.generated_options import GeneratedValues
from swarmlet.cli.errors import BadValue
from swarmlet.cli.service.edit import ServiceOptions, update_spec
from swarmlet.model.label_places import WRITTEN
from swarmlet.model.labels import Label
from swarmlet.model.service_labels import PREFIX, SETTINGS
from swarmlet.stack.problems import StackError

from tests.unit.stack.stacks import stack_of

JOB = "services:\n  a:\n    image: x\n    deploy:\n      mode: global-job\n      "


PACKAGE = Path(swarmlet.__file__).parent
#: Strings of the source that look like labels, and are neither labels nor modules.
NOT_LABELS = {"swarmlet.sock", "swarmlet.conf", "swarmlet.slice"}


def module_name(path):
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(
        ".__init__"
    )


def test_every_label_string_in_the_source_is_declared():
    """Declare a label that users set in a LabelGroup; list one that swarmlet writes in WRITTEN."""
    paths = list(PACKAGE.rglob("*.py"))
    source = "\n".join(path.read_text() for path in paths)
    names = set(re.findall(r'"(swarmlet(?:\.[a-z][a-z0-9_-]*)+)"', source))
    assert {"swarmlet.version-of", "swarmlet.lb.sticky"} <= names
    declared = set().union(*SETTINGS.values(), *WRITTEN.values())
    assert names - declared - NOT_LABELS - set(map(module_name, paths)) == set()


def test_every_label_object_is_in_the_table():
    """This also finds a label whose name is computed, which no string of the source spells."""
    modules = map(importlib.import_module, map(module_name, (PACKAGE / "model").glob("*.py")))
    values = (value for module in modules for value in vars(module).values())
    names = {v.name for v in values if isinstance(v, Label) and v.name.startswith(PREFIX)}
    assert "swarmlet.placement.affinity" in names
    assert names - set().union(*SETTINGS.values(), *WRITTEN.values()) == set()


def test_flags_set_check_and_remove_labels():
    texts = {"--schedule": "@daily", "--schedule-zone": ""}
    options = ServiceOptions(GeneratedValues(texts, switches={"--schedule-suspend": True}))
    spec = update_spec({"Labels": {"swarmlet.schedule.zone": "UTC"}}, options)
    assert spec["Labels"] == {"swarmlet.schedule": "@daily", "swarmlet.schedule.suspend": "true"}
    with pytest.raises(BadValue, match="--schedule: bad hour"):
        update_spec({}, ServiceOptions(GeneratedValues({"--schedule": "0 25 * * *"})))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("x-swarmlet: {schedule: 0 25 * * *}", "deploy.x-swarmlet.schedule: bad hour"),
        ("labels: [swarmlet.schedule=0 25 * * *]", "deploy.labels.swarmlet.schedule: bad hour"),
        ("x-swarmlet: {shedule: 0 2 * * *}", "did you mean schedule?"),
    ],
)
def test_an_invalid_setting_in_a_stack_file_is_reported_at_its_line(line, message):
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
