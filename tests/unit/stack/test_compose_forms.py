"""Stack files mean the same as in Compose and in Docker's client, in all their forms.

The expected values were compared with both when the tests were written.
"""

import json
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.model.json_types import Json
from swarmlet.model.spec_diff import comparable
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.interpolation import substitute
from swarmlet.stack.merge import merge_trees
from swarmlet.stack.plan import validate_stack
from swarmlet.stack.problems import Diagnostics, SourceFile, StackError
from swarmlet.stack.project import load_project
from swarmlet.stack.variables import parse_dotenv

from tests.unit.stack.stacks import load, stack_of


def service(keys: str, more: str = "", **given: Any) -> Json:
    """The spec of a service with these keys, merged with the keys ``more`` of a second file."""
    files = {
        "a.yml": f"services:\n  api:\n    image: x\n    {keys}\nsecrets: {{s: {{external: true}}}}"
    }
    files |= {"b.yml": f"services: {{api: {{{more}}}}}"} if more else {}
    files |= given.pop("files", {})
    stack = stack_of(files, *(["a.yml", "b.yml"] if more else ["a.yml"]), **given)
    return stack.services[0]


def container(keys: str, more: str = "", **given: Any) -> Json:
    return service(keys, more, **given)["TaskTemplate"]["ContainerSpec"]


# --- several files ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("below", "above", "field", "value"),
    [
        ("environment: {MODE: fast}", "environment: [MODE]", "Env", ["MODE=shell"]),
        ("environment: {NOBODY: x}", "environment: {NOBODY: }", "Env", ["NOBODY"]),
        ("environment: [MODE=fast]", "environment: {MODE: ''}", "Env", ["MODE="]),
        ("sysctls: {net.x: 1}", "sysctls: ['net.x=']", "Sysctls", {"net.x": ""}),
        ("command: run", "command: ", "Args", None),
        ("entrypoint: run", "entrypoint: []", "Command", None),
        ("extra_hosts: ['db:10.1.0.1']", "extra_hosts: {mq: 10.1.0.2}", "Hosts",
         ["10.1.0.1 db", "10.1.0.2 mq"]),
        ("extra_hosts: {db: 10.1.0.1}", "extra_hosts: ['mq:10.1.0.2']", "Hosts",
         ["10.1.0.1 db", "10.1.0.2 mq"]),
        ("extra_hosts: {db: 10.1.0.1}", "extra_hosts: {db: 10.1.0.2}", "Hosts",
         ["10.1.0.1 db", "10.1.0.2 db"]),
        ("tmpfs: /t", "tmpfs: ['/t:ro']", "Mounts",
         [{"Type": "tmpfs", "Target": "/t", "ReadOnly": True}]),
        ("volumes: ['/a:/t/']", "volumes: ['/b:/t:ro,rw']", "Mounts",
         [{"Type": "bind", "Source": "/b", "Target": "/t"}]),
        ("hostname: a", "hostname: ", "Hostname", "a"),
        ("secrets: [s]", "secrets: [{source: s, target: /run/secrets/s, mode: 0400}]", "Secrets",
         [{"SecretName": "s",
           "File": {"Name": "/run/secrets/s", "UID": "0", "GID": "0", "Mode": 0o400}}]),
    ],
)  # fmt: skip
def test_a_second_file_is_merged_over_the_first(below, above, field, value):
    assert container(below, above, variables={"MODE": "shell"}).get(field) == value


@pytest.mark.parametrize("labels", ["labels", "deploy"])
def test_an_empty_label_overrides_an_earlier_value(labels):
    inner = "labels: {team: %s}" if labels == "labels" else "deploy: {labels: {team: %s}}"
    spec = service(inner % "front", inner % "")
    merged = (
        spec["TaskTemplate"]["ContainerSpec"]["Labels"] if labels == "labels" else spec["Labels"]
    )
    assert merged["team"] == ""


@pytest.mark.parametrize(
    "above", ["'8080:80'", "{target: 80, published: 8080}", "'0.0.0.0:8080:80'"]
)
def test_a_later_file_replaces_a_port_with_the_same_number_and_drops_its_address(above):
    spec = service("ports: ['127.0.0.1:8080:80', '9090:90']", f"ports: [{above}]")
    assert [port["PublishedPort"] for port in spec["EndpointSpec"]["Ports"]] == [8080, 9090]
    assert "swarmlet.publish.address" not in spec["Labels"]


@pytest.mark.parametrize("name", ["test", "command", "labels", "environment", "logging", "config"])
def test_a_service_named_like_a_key_merges_normally(name):
    first = f"services: {{{name}: {{image: x, labels: {{a: b}}, logging: {{driver: d}}}}}}"
    second = f"services: {{{name}: {{labels: {{c: d}}}}}}"
    [spec] = stack_of({"a.yml": first, "b.yml": second}).services
    labels = spec["TaskTemplate"]["ContainerSpec"]["Labels"]
    assert (spec["TaskTemplate"]["ContainerSpec"]["Image"], labels["a"], labels["c"]) == (
        "x", "b", "d",
    )  # fmt: skip


def test_a_network_with_ipv6_gets_ipv4_and_warnings():
    ranges = "[{subnet: 'fd00::/64', gateway: 'fd00::1'}, {subnet: 10.9.0.0/24}]"
    network = f"{{enable_ipv6: true, ipam: {{config: {ranges}}}}}"
    stack = stack_of(f"services: {{web: {{image: a}}}}\nnetworks: {{default: {network}}}")
    assert stack.networks[0].body["IPAM"] == {"Config": [{"Subnet": "10.9.0.0/24"}]}
    assert [warning.message for warning in stack.warnings] == [
        "has no effect: networks that span nodes have IPv4 only"
    ] * 2


@pytest.mark.parametrize(
    ("own", "others", "warnings"),
    [
        ("", "depends_on: {a: {condition: service_completed_successfully}}", 0),
        ("deploy: {mode: replicated-job}", "", 0),
        ("deploy: {mode: global-job}", "", 0),
        ("", "depends_on: [a]", 1),
    ],
)
def test_restart_no_gets_a_warning_only_if_the_task_would_still_be_restarted(own, others, warnings):
    text = f"services: {{a: {{image: a, restart: 'no', {own}}}, b: {{image: a, {others}}}}}"
    assert len(stack_of(text).warnings) == warnings


def test_ipam_ranges_with_the_same_subnet_are_merged():
    first = (
        "services: {a: {image: x}}\nnetworks: {default: {ipam: {config: [{subnet: 10.7.0.0/24}]}}}"
    )
    second = "networks: {default: {ipam: {config: [{subnet: 10.7.0.0/24, gateway: 10.7.0.9}]}}}"
    [network] = stack_of({"a.yml": first, "b.yml": second}).networks
    assert network.body
    assert network.body["IPAM"]["Config"] == [{"Subnet": "10.7.0.0/24", "Gateway": "10.7.0.9"}]


def test_documents_of_one_file_merge_like_separate_files():
    text = "services: {a: {image: x}}\n---\nservices: {a: {hostname: h}, b: {image: y}}\n"
    a, b = stack_of(text).services
    assert a["TaskTemplate"]["ContainerSpec"]["Hostname"] == "h"
    assert b["Name"] == "shop_b"


def test_a_service_extends_one_of_an_included_file():
    files = {
        "a.yml": "include: [lib/b.yml]\nservices: {job: {extends: base, command: work}}",
        "lib/b.yml": "services: {base: {image: x, volumes: ['./d:/d']}}",
    }
    specs = {
        spec["Name"]: spec["TaskTemplate"]["ContainerSpec"]
        for spec in stack_of(files, "a.yml").services
    }
    assert specs["shop_job"]["Args"] == ["work"]
    assert specs["shop_job"]["Mounts"] == specs["shop_base"]["Mounts"]


_NAMES = st.sampled_from(["A", "B", "C", "D"])
_VALUES = st.one_of(st.none(), st.sampled_from(["", "x", "1.10", "a=b"]))
_MAPPINGS = st.dictionaries(_NAMES, _VALUES, max_size=4)


def _environment(values: dict[str, str | None], *, as_list: bool) -> Json:
    if not as_list:
        return values
    return [name if value is None else f"{name}={value}" for name, value in values.items()]


@given(st.lists(st.tuples(_MAPPINGS, st.booleans()), min_size=1, max_size=4))
def test_the_last_file_that_names_a_variable_wins_in_whatever_form(layers):
    roots = []
    expected: dict[str, str | None] = {}
    for values, as_list in layers:
        tree = {"environment": _environment(values, as_list=as_list)}
        roots.append(load(json.dumps(tree).encode(), "x"))
        expected |= values
    merged = merge_trees(roots).to_builtins()["environment"]
    if isinstance(merged, list):
        merged = {item.split("=", 1)[0]: (item.split("=", 1)[1:] or [None])[0] for item in merged}
    assert merged == expected


@given(st.lists(_MAPPINGS, min_size=3, max_size=3))
def test_merging_files_is_associative(layers):
    a, b, c = (load(json.dumps({"labels": keys, "x": [*keys]}).encode(), "x") for keys in layers)
    assert (
        merge_trees([merge_trees([a, b]), c]).to_builtins()
        == merge_trees([a, merge_trees([b, c])]).to_builtins()
    )


# --- variables ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ('${SET:-{"a": 1}}', "s"),
        ('${NONE:-{"a": {"b": 1}}}!', '{"a": {"b": 1}}!'),
        ("${SET:-{{.Node.Hostname}}}", "s"),
        ("${NONE:-{{.Node.Hostname}}}", "{{.Node.Hostname}}"),
        ("${NONE:-a{b} ${SET}", "a{b s"),
    ],
)
def test_balanced_braces_belong_to_a_variables_default(text, filled):
    assert substitute(text, {"SET": "s"}, lambda _: None) == filled


@given(st.recursive(st.text("ab:-+? ", max_size=4), lambda t: t.map("{{{}}}".format), max_leaves=5))
def test_a_variables_default_keeps_its_nested_braces(default):
    text = f"<${{NONE:-{default}}}>"
    assert substitute(text, {}, lambda _: None) == f"<{default}>"
    assert substitute(text, {"NONE": "x"}, lambda _: None) == "<x>"


def test_the_name_of_the_stack_is_a_variable():
    files = {"a.yml": "services: {a: {image: '$COMPOSE_PROJECT_NAME/a'}}"}
    [spec] = stack_of(files).services
    assert spec["TaskTemplate"]["ContainerSpec"]["Image"] == "shop/a"


@pytest.mark.parametrize(
    ("name", "variables", "volume", "former"),
    [
        ("${COMPOSE_PROJECT_NAME:-app}_data", {}, "shop_data", "app_data"),
        ("${COMPOSE_PROJECT_NAME:+my_}data", {}, "my_data", "data"),
        ("${COMPOSE_PROJECT_NAME:-app}_data", {"COMPOSE_PROJECT_NAME": "x"}, "x_data", ""),
        ("${COMPOSE_PROJECT_NAME:-shop}_data", {}, "shop_data", ""),
        ("${COMPOSE_PROJECT_NAME}_data", {}, "shop_data", ""),
        ("${COMPOSE_PROJECT_NAME:?}_data", {}, "shop_data", ""),
    ],
)
def test_a_volume_whose_name_differs_from_that_in_version_0_1_gets_a_warning(
    name, variables, volume, former
):
    text = (
        "services: {a: {image: '${COMPOSE_PROJECT_NAME:-app}', volumes: ['data:/data']}}\n"
        f"volumes: {{data: {{name: '{name}'}}}}"
    )
    stack = stack_of(text, variables=variables)
    assert stack.services[0]["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] == volume
    warnings = [warning.line for warning in stack.warnings if "COMPOSE_PROJECT" in warning.line]
    assert [f'this was "{former}"' in line for line in warnings] == ([True] if former else [])


def test_the_env_file_option_prefers_the_working_directory():
    files = {"in/a.yml": "services: {a: {image: 'a:$TAG'}}", "t.env": "TAG=1", "in/t.env": "TAG=2"}
    stack = stack_of(files, "in/a.yml", env_files=["t.env"])
    assert stack.services[0]["TaskTemplate"]["ContainerSpec"]["Image"] == "a:1"
    del files["t.env"]
    stack = stack_of(files, "in/a.yml", env_files=["t.env"])
    assert stack.services[0]["TaskTemplate"]["ContainerSpec"]["Image"] == "a:2"
    assert [warning.message for warning in stack.warnings] == [
        "there is no such file here; in/t.env is taken"
    ]


# --- env files ----------------------------------------------------------------------------------


def env(files: dict[str, str], keys: str = "", **variables: str) -> Json:
    text = f"env_file: [{', '.join(files)}]\n    {keys}"
    return container(text, files=files, variables=variables)["Env"]


def test_an_env_file_may_use_earlier_files_and_the_services_environment():
    files = {"1.env": "HOST=db\n", "2.env": "URL=$USER_@${HOST}:$PORT\n"}
    variables = env(files, "environment: {PORT: 5}", USER_="me")
    assert variables == ["HOST=db", "PORT=5", "URL=me@db:5"]


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("A=http://${HOST}/${NONE}", "http://h/"), ("A=${NONE}", ""), ("A=$HOST-$none", "h-$none"),
        ('A="$HOST$"', "h$"), ('A="p$$1"', "p$1"), ("A=5$", "5$"),
    ],
)  # fmt: skip
def test_env_files_expand_valid_variables_and_keep_stray_dollar_signs(line, value):
    assert env({"e": f"{line}\n"}, HOST="h") == [f"A={value}"]


def test_an_unset_bare_name_in_an_env_file_is_ignored():
    assert env({"e": "GONE\nHERE\n"}, HERE="1") == ["HERE=1"]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_env_files_accept_unix_windows_and_mac_line_endings(end):
    text = end.join(["# first", "A=1", "B='x y'", ""])
    variables = parse_dotenv(SourceFile("e"), text, {}, Diagnostics(), defaults={})
    assert [(name, value) for name, value, _ in variables] == [("A", "1"), ("B", "x y")]


@given(st.text(st.characters(codec="utf-8", exclude_characters="'\\\r\0"), max_size=30))
def test_single_quoted_env_values_are_literal(value):
    findings = Diagnostics()
    [parsed] = parse_dotenv(SourceFile("e"), f"A='{value}'\n", {"x": "y"}, findings, defaults={})
    assert (parsed.value, findings.problems, findings.warnings) == (value, [], [])


# --- one value in many forms --------------------------------------------------------------------


@pytest.mark.parametrize(
    ("keys", "field", "value"),
    [
        ("tty: yes", "TTY", True), ("init: 'no'", "Init", False),
        ("read_only: 'True'", "ReadOnly", True),
        ("oom_score_adj: '5'", "OomScoreAdj", 5),
        ("stop_grace_period: ''", "StopGracePeriod", None),
        (r"""command: sh -c "s/a\.b/\\/ \"x\"" """, "Args", ["sh", "-c", 's/a.b/\\/ "x"']),
        ("extra_hosts: {a: [10.1.0.1, 10.1.0.2]}", "Hosts", ["10.1.0.1 a", "10.1.0.2 a"]),
    ],
)  # fmt: skip
def test_alternative_spellings_of_values_are_accepted(keys, field, value):
    assert container(keys).get(field) == value


@pytest.mark.parametrize(
    ("mode", "bits"),
    [("'400'", 0o400), ("'0400'", 0o400), ("0400", 0o400), ("0o400", 0o400), ("256", 0o400)],
)
def test_a_secrets_mode_may_be_octal_or_decimal(mode, bits):
    [secret] = container(f"secrets: [{{source: s, mode: {mode}}}]")["Secrets"]
    assert secret["File"]["Mode"] == bits


@pytest.mark.parametrize(
    ("mode", "bits"),
    [
        ("0o1777", 0o1777), ("1023", 0o1777), ("1777", 0o1777),
        ("'0700'", 0o700), ("448", 0o700), ("755", 0o755),
    ],
)  # fmt: skip
def test_a_tmpfs_mode_may_be_octal_or_decimal(mode, bits):
    """``docker compose config`` prints modes in decimal, and people write them in octal."""
    [mount] = container(f"volumes: [{{type: tmpfs, target: /t, tmpfs: {{mode: {mode}}}}}]")[
        "Mounts"
    ]
    assert mount["TmpfsOptions"] == {"Mode": bits}


@pytest.mark.parametrize(
    ("port", "ports"),
    [
        ("'${IP:-}:8080:80'", [(8080, 80)]), ("'8080:80/'", [(8080, 80)]),
        ("{target: 80, published: '8000-8001'}", [(8000, 80), (8001, 80)]),
        ("{target: '80', published: '', protocol: ''}", [(0, 80)]),
    ],
)  # fmt: skip
def test_ports_with_empty_parts_or_ranges_are_accepted(port, ports):
    specs = service(f"ports: [{port}]")["EndpointSpec"]["Ports"]
    assert [(spec.get("PublishedPort", 0), spec["TargetPort"]) for spec in specs] == ports


RESERVED = "deploy: {resources: {reservations: {devices: [{%s}]}}}"


@pytest.mark.parametrize(
    ("keys", "number"),
    [
        ("gpus: all", "all"), ("gpus: [{count: 2}]", "2"),
        ("gpus: [{driver: nvidia, count: -1}]", "all"),
        (RESERVED % "capabilities: [gpu]", "all"),
        (RESERVED % "capabilities: [gpu, utility], count: '2'", "2"),
        (RESERVED % "capabilities: [gpu], device_ids: ['0', '3']", "2"),
    ],
)  # fmt: skip
def test_compose_gpu_requests_become_the_gpus_label(keys, number):
    assert container(keys)["Labels"]["swarmlet.gpus"] == number


@pytest.mark.parametrize("keys", ["pids_limit: -1", "deploy: {resources: {limits: {pids: -1}}}"])
def test_a_pids_limit_of_minus_one_means_no_limit(keys):
    assert "Resources" not in service(keys)["TaskTemplate"]


def test_a_runtime_becomes_a_label_of_the_containers():
    assert container("runtime: runsc")["Labels"]["swarmlet.runtime"] == "runsc"


def test_only_gpus_can_be_reserved():
    with pytest.raises(StackError) as caught:
        service(RESERVED % "capabilities: [tpu]")
    assert "only GPUs can be reserved" in caught.value.problems[0].message


def test_a_device_in_long_form_becomes_the_devices_label():
    labels = container("devices: [{source: /dev/a, target: /dev/b, permissions: r}]")["Labels"]
    assert labels["swarmlet.devices"] == "/dev/a:/dev/b:r"


def test_relative_paths_of_mounts_start_at_the_stack_file():
    more = "volumes: {d: {driver_opts: {type: none, o: bind, device: data}}}"
    mounts = "[{type: bind, source: html, target: /h}, 'd:/d']"
    text = f"services: {{a: {{image: x, volumes: {mounts}}}}}\n{more}"
    [spec] = stack_of({"in/a.yml": text}).services
    bind, volume = spec["TaskTemplate"]["ContainerSpec"]["Mounts"]
    assert bind["Source"].endswith("/in/html")
    assert volume["VolumeOptions"]["DriverConfig"]["Options"]["device"].endswith("/in/data")


def test_x_keys_are_accepted_at_every_level_without_warnings():
    text = """
services:
  a:
    image: x
    healthcheck: {test: y, x-a: 1}
    ports: [{target: 80, x-a: 1}]
    volumes: [{type: volume, target: /d, x-a: 1}]
    secrets: [{source: s, x-a: 1}]
    deploy: {resources: {limits: {x-a: 1}}}
    logging: {x-a: 1}
secrets: {s: {external: true, x-a: 1}}
"""
    assert stack_of(text).warnings == []


# --- messages -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("hostname: {{.Node.Hostname}}", "a value that begins with {{ needs quotes"),
        ("environment: [{{.Task.Slot}}]", "a value that begins with {{ needs quotes"),
        ("hostname: {{.Service.Name}}-{{.Task.Slot}}", "a value that begins with {{ needs quotes"),
        ("ports: [80: 81]", 'remove the blank after the colon: "80:81"'),
        ("volumes: [data: /d]", 'remove the blank after the colon: "data:/d"'),
        ("environment: [A: b]", "write A=VALUE in a list, or leave out the dash"),
        ("labels: [a=b: c]", "an item with a colon and a space in it needs quotes"),
        ("db: {image: x}", "a service belongs directly below services:"),
        ("\n  volumes: {data: }", "volumes: belongs beside services:, not below it"),
        ("volumes: [{type: image, source: a, target: /a, image: {subpath: b}}]",
         "services cannot mount images; copy the files into the service's image"),
        ("memswap_limit: 1g",
         "this limits memory and swap together; set a mem_limit that is not larger"),
        ("replicas: 2", "unknown key here; replicas: belongs below deploy:"),
        ("constraints: [a==b]", "unknown key here; constraints: belongs below deploy.placement:"),
        ("deploy: {ports: ['80:80']}",
         "unknown key here; ports: belongs beside deploy:, not below it"),
        ("deploy: {memory: 5m}", "unknown key here; memory: belongs below resources.limits:"),
        ("profiles: [dev]", ("every service has a profile (dev), and none of them is chosen; "
                             "--profile dev takes its services")),
        ("pre_start: []", ("not supported: make it a service, and wait for it with depends_on "
                           "and service_completed_successfully")),
    ],
)  # fmt: skip
def test_a_common_mistake_gets_one_error_that_names_the_fix(keys, message):
    with pytest.raises(StackError) as caught:
        service(keys)
    assert [problem.message for problem in caught.value.problems] == [message]


def test_a_provider_named_secrets_is_not_taken_for_a_misplaced_section():
    with pytest.raises(StackError) as caught:
        service("\n  secrets: {provider: {type: vault}}")
    assert any("single machines" in problem.message for problem in caught.value.problems)


@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ("scale: 3, deploy: {replicas: 2}", "services.a.deploy.replicas counts"),
        ("scale: 3, deploy: {mode: global}", "one task on each node"),
        ("cpus: 1, deploy: {resources: {limits: {cpus: 2}}}", "limits.cpus counts"),
        ("restart: always, deploy: {restart_policy: {condition: none}}", "restart_policy counts"),
        ("entrypoint: []", '[""] removes it'),
        ("labels: {'a.${B}': c}", "variables in a key are not filled in"),
        ("volumes: ['/a:/b:Z']", "SELinux"),
        ("volumes: ['/a:/b:nocopy']", "no bind mount has it"),
        ("gpus: [{capabilities: [gpu, video]}]", "video has no effect"),
    ],
)
def test_a_value_without_effect_is_warned_of(keys, warning):
    [problem] = stack_of(f"services: {{a: {{image: x, {keys}}}}}").warnings
    assert warning in problem.message


def test_a_profile_that_no_service_has_is_warned_of():
    text = "services: {a: {image: x}, b: {image: x, profiles: [debug]}}"
    [problem] = stack_of(text, profiles=["debgu"]).warnings
    assert (
        problem.message == "--profile debgu has no effect: no service has it; did you mean debug?"
    )


@pytest.mark.parametrize(
    ("form", "plain"),
    [
        ("dns: ['', 10.0.0.1]", "dns: 10.0.0.1"),
        ("cpus: 1e-1", "cpus: 0.1"),
        ("stop_grace_period: 1w", "stop_grace_period: 168h"),
        ("shm_size: 0", ""),
        ("mem_limit: -1", ""),
        ("extra_hosts: {a: '[::1]'}", "extra_hosts: ['a=::1']"),
        ("extra_hosts: ['a=10.0.0.1,10.0.0.2']", "extra_hosts: {a: [10.0.0.1, 10.0.0.2]}"),
        ("ports: ['::1:81:80']", "ports: ['[::1]:81:80']"),
        ("ports: ['0.0.0.0:81:80', '[::]:81:80']", "ports: ['81:80']"),
        ("ports: ['80-81:80-81', {target: 81, published: 81}]", "ports: ['80-81:80-81']"),
        ("devices: [nvidia.com/gpu=all]", "gpus: all"),
        ("gpus: [{driver: cdi, device_ids: [nvidia.com/gpu=0]}]", "gpus: 1"),
        ("gpus: [{driver: nvidia, capabilities: [compute]}]", "gpus: all"),
    ],
)
def test_a_rare_syntax_gives_the_same_spec_as_the_usual_one(form, plain):
    assert service(form) == service(plain)


@pytest.mark.parametrize(("total", "swap"), [("96m", 32 << 20), ("64m", 0), (-1, -1), (0, None)])
def test_memswap_limit_counts_memory_and_swap_together(total, swap):
    spec = service("mem_limit: 64m", f"memswap_limit: {total}, mem_swappiness: 0")
    resources = comparable(spec)["TaskTemplate"]["Resources"]  # as a second deployment sends it
    assert (resources.get("SwapBytes"), resources["MemorySwappiness"]) == (swap, 0)


def test_a_bind_mount_may_leave_out_the_mounts_below_it():
    keys = "volumes: [{type: bind, source: /a, target: /b, bind: {recursive: disabled}}]"
    assert container(keys)["Mounts"][0]["BindOptions"] == {"NonRecursive": True}


def test_a_service_key_at_the_top_level_gets_advice_on_its_place():
    with pytest.raises(StackError) as caught:
        stack_of("services: {a: {image: x}}\nports: ['80:80']\n")
    assert "ports: belongs to a service" in caught.value.problems[0].message


def test_settings_of_an_external_volume_are_ignored_with_a_warning():
    text = (
        "services: {a: {image: x, volumes: ['d:/d']}}\nvolumes: {d: {external: true, driver: nfs}}"
    )
    assert [warning.path for warning in stack_of(text).warnings] == ["volumes.d.driver"]


# --- what stack config prints -------------------------------------------------------------------

PRINTED = """
name: shop
services:
  a:
    image: x
    tty: "yes"
    networks:
    environment: {A: 1.10, B: yes, C: true, D: "22:22", E: 010, F: "$$x"}
    ports: [22:22, {target: "80", published: $PORT}]
    secrets: [{source: s, mode: "400", uid: 5}]
    deploy: {replicas: "$TWO", update_config: {max_failure_ratio: "0.5"}}
    depends_on: [b]
  b: {image: y}
secrets: {s: {external: "true", labels: {a: b}}}
"""


def test_stack_config_output_is_valid_for_other_tools(tmp_path):
    """Docker's client needs exact types, and other tools read YAML 1.1."""
    file = tmp_path / "a.yml"
    file.write_text(PRINTED)
    project = load_project([str(file)], {"PORT": "8080", "TWO": "2"})
    validate_stack(project, "shop")
    assert yaml.safe_load(dump_stack(project.root)) == {
        "services": {
            "a": {
                "image": "x",
                "tty": True,
                "environment": {
                    "A": "1.10", "B": "yes", "C": "true", "D": "22:22", "E": "010", "F": "$$x"
                },
                "ports": ["22:22", {"target": 80, "published": 8080}],
                "secrets": [{"source": "s", "mode": 0o400, "uid": "5"}],
                "deploy": {"replicas": 2, "update_config": {"max_failure_ratio": 0.5}},
                "depends_on": ["b"],
            },
            "b": {"image": "y"},
        },
        "secrets": {"s": {"external": True}},
    }  # fmt: skip


def test_a_file_with_a_thousand_services_is_within_the_limits():
    text = "services:\n" + "".join(
        f"  s{i}: {{image: 'shop/s{i}:1.4', environment: {{A: {i}, TEXT: '{'x' * 250}'}}}}\n"
        for i in range(1000)
    )
    assert len(load(text.encode(), "x").fields["services"].fields) == 1000
