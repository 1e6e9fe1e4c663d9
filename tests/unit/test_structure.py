"""Rules for the whole package that no linter checks."""

import re
from collections import defaultdict
from graphlib import TopologicalSorter
from pathlib import Path

import grimp

PACKAGE = Path(__file__).parents[2] / "swarmlet"


def test_no_public_class_name_is_defined_twice():
    modules = defaultdict(list)
    for path in sorted(PACKAGE.rglob("*.py")):
        for name in re.findall(r"^class ([A-Z]\w*)", path.read_text(), re.MULTILINE):
            modules[name].append(str(path.relative_to(PACKAGE)))
    assert "Task" in modules
    assert {name: paths for name, paths in modules.items() if len(paths) > 1} == {}


def test_no_modules_import_each_other_in_a_circle():
    graph = grimp.build_graph("swarmlet", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    order = list(TopologicalSorter(imports).static_order())
    assert order.index("swarmlet.control.updater") < order.index("swarmlet.control.orchestrator")
