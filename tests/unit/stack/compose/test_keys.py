"""Every key of the Compose Specification works, is harmless to drop, or is refused with advice."""

import json
from functools import reduce
from pathlib import Path

import pytest
from swarmlet.model.host_access import parse_host_access
from swarmlet.model.template_expansion import expand_text
from swarmlet.model.templates import TemplateScope
from swarmlet.stack.builds import extract_builds
from swarmlet.stack.compose.commands import split_as_compose
from swarmlet.stack.project import load_project
from swarmlet.stack.schema import load_schema

from tests.unit.stack.compose.rewritten import refusals, rewritten

_, WORKS, HARMLESS, REFUSED = Path(__file__).with_name("keys.txt").read_text().split("\n\n")

#: Cases of their own: their effect depends on an option, or on a second key.
ELSEWHERE = {"build", "external_links"}

#: Keys that an ordinary stack knows, and the Compose Specification does not.
NOT_OF_COMPOSE = {"cgroupns_mode", "volume_driver", "pack", "path", "without", "unpack"}


def _cases(table):
    cases = []
    for line in table.splitlines()[1:]:
        path, _, rest = line.partition(" ")
        value, end = json.JSONDecoder().raw_decode(rest)
        steps = path.replace("S", "services.web", 1).split(".")
        cases.append(pytest.param(steps, value, rest[end:].strip(), id=line[:60]))
    return cases


def _nested(value, step):
    return [value] if step == "0" else {step: value}


def _file(tmp_path, steps=("x-nothing",), value=None):
    (tmp_path / "pairs").write_text("A=b\n")
    (tmp_path / "other.yml").write_text("services: {third: {image: x}}")
    db = {"image": "x", "user": "db", "volumes": ["data:/data"]}
    db |= {"secrets": ["used"], "configs": ["used"]}
    files = {"text": {"content": "a"}, "used": {"content": "a"}}
    tree = {"services": {"web": {"image": "x"}, "db": db}, "volumes": {"data": None}}
    tree |= {"secrets": dict(files), "configs": dict(files)}
    for key, part in reduce(_nested, reversed(steps), value).items():
        if key == "services":
            tree[key]["web"] |= part["web"]
        else:
            tree[key] = tree[key] | part if key in tree else part
    return json.dumps(tree)


def _effect(result):
    stack = result.stack
    files = [(file.name, file.origin and file.origin[:2]) for file in stack.files]
    return stack.services, stack.networks, files, stack.after, stack.atomic


@pytest.mark.parametrize(("steps", "value", "advice"), _cases(WORKS))
def test_a_supported_compose_key_changes_the_result_without_a_warning(
    tmp_path, steps, value, advice
):
    assert not advice
    result = rewritten(tmp_path, _file(tmp_path, steps, value))
    assert result.warnings == []
    assert _effect(result) != _effect(rewritten(tmp_path, _file(tmp_path)))


@pytest.mark.parametrize(("steps", "value", "advice"), _cases(HARMLESS))
def test_a_harmless_compose_key_is_dropped_without_a_warning(tmp_path, steps, value, advice):
    assert not advice
    result = rewritten(tmp_path, _file(tmp_path, steps, value))
    assert result.warnings == []
    assert _effect(result) == _effect(rewritten(tmp_path, _file(tmp_path)))


@pytest.mark.parametrize(("steps", "value", "advice"), _cases(REFUSED))
def test_an_unsupported_compose_key_is_refused_with_advice(tmp_path, steps, value, advice):
    assert advice in refusals(tmp_path, _file(tmp_path, steps, value))[0]


def _keys_of_schema(part):
    if isinstance(part, dict):
        for kind in ("properties", "x-unused", "x-never"):
            yield from part.get(kind, ())
        for child in part.values():
            yield from _keys_of_schema(child)


def _keys_of_value(value):
    if isinstance(value, dict):
        yield from value
    for child in value.values() if isinstance(value, dict) else value:
        if isinstance(child, dict | list):
            yield from _keys_of_value(child)


def test_each_compose_key_in_the_schema_is_covered_by_a_test_case():
    cases = [case.values for table in (WORKS, HARMLESS, REFUSED) for case in _cases(table)]
    decided = {key for steps, value, _ in cases for key in (*steps, *_keys_of_value([value]))}
    known = set(_keys_of_schema(load_schema(as_compose=True)))
    assert known - decided - ELSEWHERE - NOT_OF_COMPOSE == set()


@pytest.mark.parametrize(
    "key", ["entitlements", "extra_hosts", "isolation", "privileged", "ulimits"]
)
def test_an_unsupported_build_key_is_refused_with_advice(tmp_path, key):
    file = tmp_path / "compose.yml"
    file.write_text(f"services: {{web: {{build: {{{key}: a}}}}}}")
    project, _ = extract_builds(load_project([str(file)], {}), "shop")
    [problem] = project.findings.problems
    assert problem.message.endswith("run docker build yourself, then swarmlet image push")


# --- what some keys become ----------------------------------------------------------------------


def _task(tmp_path, keys):
    result = rewritten(tmp_path, f"services: {{web: {{image: x, {keys}}}}}")
    return result.spec("web")["TaskTemplate"]


@pytest.mark.parametrize(
    ("text", "words"),
    [  # as docker compose config shows them
        ("a #b c && d", ["a", "#b", "c"]),
        ("a 2>/dev/null", ["a"]),
        (r'a "x\ny\"z\q" \n `b c` $(d e) f; g', ["a", 'x\ny"zq', "\n", "`b c`", "$(d e)", "f"]),
        ("a '' \"\" b>c", ["a", "", "", "b"]),
        (r"a 'x\ny; z' 12a>c", ["a", r"x\ny; z", "12a"]),
    ],
)
def test_a_command_is_split_as_by_compose(text, words):
    assert split_as_compose(text) == words


def test_an_empty_entry_point_removes_that_of_the_image(tmp_path):
    container = _task(tmp_path, "entrypoint: [], command: 'a #b'")["ContainerSpec"]
    assert (container["Command"], container["Args"]) == ([""], ["a", "#b"])


@pytest.mark.parametrize(
    ("keys", "cpus"),
    [
        ("cpu_quota: 25000, cpu_period: 50000", 0.5),
        ("cpuset: '0-2,5'", 4),
        ("cpuset: '0-2', cpus: 1", 1),
    ],
)
def test_a_quota_or_a_set_of_processors_becomes_a_limit(tmp_path, keys, cpus):
    assert _task(tmp_path, keys)["Resources"] == {"Limits": {"NanoCPUs": cpus * 1e9}}


@pytest.mark.parametrize("text", ["{{range .}}{{.Name}}{{end}}", "{{ user }} {{{x}}}"])
def test_an_applications_own_template_reaches_it_as_written(tmp_path, text):
    keys = f"environment: ['A={text}', 'B={{{{.Task.Slot}}}}']"
    own, slot = _task(tmp_path, keys)["ContainerSpec"]["Env"]
    assert expand_text(own, TemplateScope({})) == f"A={text}"
    assert slot == "B={{.Task.Slot}}"


def test_domainname_is_appended_to_the_hostname(tmp_path):
    task = _task(tmp_path, "hostname: mail, domainname: example.com")
    assert task["ContainerSpec"]["Hostname"] == "mail.example.com"


def test_sharing_the_hosts_pid_and_ipc_namespaces_counts_as_privileged(tmp_path):
    labels = _task(tmp_path, "pid: host, ipc: host")["ContainerSpec"]["Labels"]
    access = parse_host_access(labels)
    assert access.namespaces == ("pid", "ipc")
    assert access.privileged_labels == ["swarmlet.host-namespaces"]


def test_a_service_in_the_hosts_network_publishes_no_port(tmp_path):
    text = "services: {web: {image: x, network_mode: host, ports: ['80:80']}}"
    spec = rewritten(tmp_path, text).spec("web")
    assert spec["TaskTemplate"]["Networks"] == [{"Target": "host"}]
    assert "EndpointSpec" not in spec


def test_network_mode_container_makes_a_sidecar_of_the_service_with_that_container_name(tmp_path):
    vpn = "vpn: {image: x, container_name: tunnel}"
    text = f"services: {{{vpn}, web: {{image: x, network_mode: 'container:tunnel'}}}}"
    assert rewritten(tmp_path, text).spec("web")["Labels"]["swarmlet.sidecar.of"] == "shop_vpn"


def test_containers_that_a_service_starts_through_the_socket_may_join_its_networks(tmp_path):
    text = "services: {web: {image: x, use_api_socket: true}, db: {image: x, networks: [back]}}"
    networks = rewritten(tmp_path, text + "\nnetworks: {back: }").stack.networks
    assert [network.body["Attachable"] for network in networks] == [True, True]
