"""A public class name has one meaning in the whole package."""

import re
from collections import defaultdict
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "swarmlet"


def test_no_public_class_name_is_defined_twice():
    modules = defaultdict(list)
    for path in sorted(PACKAGE.rglob("*.py")):
        for name in re.findall(r"^class ([A-Z]\w*)", path.read_text(), re.MULTILINE):
            modules[name].append(str(path.relative_to(PACKAGE)))
    assert "Task" in modules
    assert {name: paths for name, paths in modules.items() if len(paths) > 1} == {}
