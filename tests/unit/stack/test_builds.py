"""The ``build:`` keys of a stack become arguments of ``docker build``."""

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
        (" {a: {build: a, image: x}, b: {build: b, image: 'docker.io/x:latest'}}", "another way"),
        (" {a: {build: a, image: x}, b: {build: {context: b, tags: [x]}}}", "in another way"),
        (" a: {build: {tags: [X]}}", "lower case"),
        (" a: {build: {additional_contexts: {b: 'service:b'}}}", "no service b with build:"),
        (" a: {build: {secrets: [s]}}", "there is no secret s"),
        (" a: {build: {secrets: [{sourc: s}]}}\nsecrets: {s: {file: s}}", "did you mean source"),
        (" a: {build: {secrets: [s]}}\nsecrets: {s: {external: true}}", "cannot read the cluster"),
        (" a: {build: {secrets: [s]}}\nsecrets: {s: {environment: C}}", "C of secret s is not set"),
    ],
)
def test_an_invalid_build_is_refused_at_its_line(tmp_path, services, expected):
    with pytest.raises(StackError) as caught:
        builds_of(tmp_path, services)
    (problem,) = caught.value.problems
    assert "x.yml:2:" in problem.line
    assert expected in problem.message


def test_one_image_of_two_services_is_built_once(tmp_path):
    services = """
      a: {image: app, build: {args: [A=1, B=2]}}
      b: {image: "app:latest", build: {args: [B=2, A=1], tags: ["app:2", ""]}}
    """
    assert {image: b.tags for image, b in builds_of(tmp_path, services).items()} == {
        "app": ("app:2",)
    }


def test_keys_of_buildkit_become_options(tmp_path):
    services = """
      base: {build: {provenance: false, ssh: [default]}}
      web:
        build:
          provenance: mode=max
          sbom: true
          ssh: {default: , deploy: keys/id}
          additional_contexts: [base=service:base, docs=../docs]
    """
    builds = builds_of(tmp_path, services)
    assert builds["shop_base"].arguments[:-1] == ("--ssh=default",)
    assert builds["shop_web"].arguments[:-1] == (
        *("--provenance=mode=max", "--sbom=true", "--ssh=default"),
        f"--ssh=deploy={tmp_path}/keys/id",
        "--build-context=base=docker-image://shop_base",
        f"--build-context=docs={tmp_path.parent}/docs",
    )


def test_a_build_secret_is_neither_in_the_arguments_nor_sent_to_the_cluster(tmp_path):
    (tmp_path / "x.yml").write_text("""
    services:
      web:
        build: {secrets: [both, "", {source: token, target: npm}]}
        secrets: [both]
    secrets: {both: {file: "a,b"}, token: {environment: TOKEN}}
    """)
    project, builds = extract_builds(load_project([f"{tmp_path}/x.yml"], {"TOKEN": "hush"}), "s")
    assert builds["s_web"].arguments[:-1] == (
        f'--secret=id=both,"src={tmp_path}/a,b"',
        "--secret=id=npm,env=SWARMLET_BUILD_SECRET_0",
    )
    assert builds["s_web"].secrets == {"SWARMLET_BUILD_SECRET_0": "hush"}
    assert [file.name for file in validate_stack(project, "s").files] == ["s_both"]


def test_an_unsupported_build_key_is_accepted_if_empty(tmp_path):
    assert builds_of(tmp_path, " a: {build: {isolation: '${UNSET:-}'}}") == builds_of(
        tmp_path, " a: {build: .}"
    )


def test_a_label_for_services_on_an_image_is_warned_of(tmp_path):
    (tmp_path / "x.yml").write_text("services: {a: {build: {labels: [swarmlet.gpus=1]}}}")
    project, _ = extract_builds(load_project([f"{tmp_path}/x.yml"], {}), "shop")
    [warning] = project.findings.warnings
    assert warning.message.startswith("has no effect on images")
