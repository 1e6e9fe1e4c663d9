"""``build:`` with ``--build``."""

import pytest
from swarmlet.stack.builds import ImageBuild, extract_builds
from swarmlet.stack.plan import validate_stack
from swarmlet.stack.problems import StackError
from swarmlet.stack.project import load_project


def builds_of(folder, services):
    (folder / "x.yml").write_text(f"services:\n{services}")
    project, builds = extract_builds(load_project([f"{folder}/x.yml"], {"B": "2"}), "Shop")
    assert not validate_stack(project, "Shop").warnings
    return builds


def test_builds_become_arguments_with_paths_from_the_stack_file(tmp_path):
    services = """
      web: {build: -web}
      db: {image: postgres}
      api: {image: "api:2", build: {dockerfile: ci/File, args: [A=x y, B], pull: true}}
    """
    options = (f"--file={tmp_path}/ci/File", "--pull=true", "--build-arg=A=x y", "--build-arg=B=2")
    assert builds_of(tmp_path, services) == {
        "shop_web": ImageBuild((f"{tmp_path}/-web",)),
        "api:2": ImageBuild((*options, str(tmp_path))),
    }


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        (" a: {build: {contxt: .}}", "context"),
        (" a: {build: [.]}", "a folder"),
        (" a: {build: {args: x}}", "a mapping or a list"),
        (" a: {build: {target: [x]}}", "a single value"),
        (" a: {build: ., image: --App}", "lower case"),
        (" {a: {build: a, image: x}, b: {build: b, image: x}}", "in another way"),
    ],
)
def test_a_wrong_build_is_refused_at_its_line(tmp_path, services, expected):
    with pytest.raises(StackError) as caught:
        builds_of(tmp_path, services)
    (problem,) = caught.value.problems
    assert "x.yml:2:" in problem.line
    assert expected in problem.message
