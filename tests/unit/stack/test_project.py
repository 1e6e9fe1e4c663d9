"""What stack files refer to: variables, other files, services that they extend, profiles."""

import pytest
from swarmlet.model.dependencies import Dependency, DependencyCondition, deployment_stages
from swarmlet.model.json_types import Json
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.plan import Stack, validate_stack
from swarmlet.stack.problems import StackError
from swarmlet.stack.project import load_project

from tests.unit.stack.stacks import load, stack_of


def environment(stack: Stack) -> list[str]:
    env: list[str] = stack.services[0]["TaskTemplate"]["ContainerSpec"]["Env"]
    return env


def names(stack: Stack) -> list[str]:
    return [spec["Name"].removeprefix("shop_") for spec in stack.services]


# --- variables ----------------------------------------------------------------------------------


def test_variables_come_from_the_environment_then_from_dotenv():
    files = {
        "x.yml": "services: {web: {image: 'a:$TAG', environment: [TAG, MINE, OTHER]}}",
        ".env": "TAG=file\nMINE=${TAG}/1\n",
    }
    stack = stack_of(files, "x.yml", variables={"TAG": "outer"})
    assert environment(stack) == ["MINE=outer/1", "OTHER", "TAG=outer"]


def test_env_files_replace_dotenv_and_the_last_one_wins():
    files = {"x.yml": "services: {web: {image: 'a:$A$B'}}", ".env": "A=no"}
    files |= {"1.env": "A=1\nB=1", "2.env": "B=2"}
    stack = stack_of(files, "x.yml", env_files=["1.env", "2.env"])
    assert stack.services[0]["TaskTemplate"]["ContainerSpec"]["Image"] == "a:12"


ENV = r"""
# a comment
PLAIN = some words # a comment
HASH=a#b
export EXPORTED='as $it is #\n'
DOUBLE="a\tb \"${PLAIN}\" \$5"  # another
LINES="one
two"
NOT_HERE
OUTER
yaml: style
EMPTY=
"""


def test_an_env_file_is_read_as_compose_reads_it():
    text = "services: {web: {image: a, env_file: sub/e.env, environment: {HASH: mine}}}"
    stack = stack_of({"x.yml": text, "sub/e.env": ENV}, "x.yml", variables={"OUTER": "o"})
    assert environment(stack) == [
        'DOUBLE=a\tb "some words" $5',
        "EMPTY=",
        "EXPORTED=as $it is #\\n",
        "HASH=mine",
        "LINES=one\ntwo",
        "OUTER=o",
        "PLAIN=some words",
        "yaml=style",
    ]


def test_a_raw_env_file_is_read_literally():
    text = "services: {web: {image: a, env_file: [{path: e, format: raw}]}}"
    stack = stack_of({"x.yml": text, "e": "A='$x' # y\nB=\"1\"\n"}, "x.yml")
    assert environment(stack) == ["A='$x' # y", 'B="1"']


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("A=pa$word", "the variable word is not set"),
        ("A=5$1{", '"$1{" is no variable such as ${NAME} or ${NAME:-default}'),
        ("A=${x", '"${x" has no closing brace'),
        ("A='x # y", "no closing quote ends it"),
        ('A="x" -D"y"', "no closing quote ends it"),
    ],
)
def test_a_malformed_env_file_value_is_kept_literally_with_a_warning(line, message):
    text = "services: {web: {image: a, env_file: e}}"
    stack = stack_of({"x.yml": text, "e": f"{line}\nB='b'\n"}, "x.yml")
    assert environment(stack) == [line, "B=b"]
    [warning] = stack.warnings
    assert warning.line.startswith(f"e:1:1: A: {message}")
    assert warning.line.endswith("; the value is taken as it stands")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("A=1\nwhat is this\n", "e:2:1: KEY=VALUE is wanted"),
        ("A=${B:?}\n", "e:1:1: A: the variable B must be set"),
    ],
)
def test_an_env_file_error_names_its_line(text, message):
    with pytest.raises(StackError) as caught:
        stack_of({"x.yml": "services: {web: {image: a, env_file: e}}", "e": text}, "x.yml")
    assert message in caught.value.problems[0].line


# --- several files ------------------------------------------------------------------------------

BASE = """
services:
  web:
    image: a
    command: [x, y]
    environment: [A=1, B=1]
    labels: {a: b}
    ports: ["8080:80", "9000:90"]
    volumes: ["data:/data", "/etc/a:/a:ro"]
    networks: [front]
    logging: {driver: syslog, options: {tag: x}}
    deploy: {replicas: 2, placement: {constraints: [node.role==worker]}}
volumes: {data: , other: }
networks: {front: , back: }
"""


def merged(text: str) -> Json:
    more = f"services:\n  web:\n    {text}\n"
    [spec] = stack_of({"x.yml": BASE, "y.yml": more}).services
    return spec


def test_files_are_merged_by_the_rules_of_the_compose_specification():
    container = merged("environment: {B: 2, C: 3}")["TaskTemplate"]["ContainerSpec"]
    assert container["Env"] == ["A=1", "B=2", "C=3"]
    assert merged("command: z")["TaskTemplate"]["ContainerSpec"]["Args"] == ["z"]
    ports = merged("ports: ['8080:81', '70']")["EndpointSpec"]["Ports"]
    assert [(p["PublishedPort"], p["TargetPort"]) for p in ports] == [
        (0, 70),
        (8080, 81),
        (9000, 90),
    ]
    mounts = merged("volumes: ['other:/data']")["TaskTemplate"]["ContainerSpec"]["Mounts"]
    assert [(m["Source"], m["Target"]) for m in mounts] == [
        ("shop_other", "/data"),
        ("/etc/a", "/a"),
    ]
    networks = merged("networks: {back: {aliases: [x]}}")["TaskTemplate"]["Networks"]
    assert [network["Target"] for network in networks] == ["shop_back", "shop_front"]
    constraints = merged("deploy: {placement: {constraints: [node.id==x]}}")["TaskTemplate"]
    assert constraints["Placement"]["Constraints"] == ["node.role==worker", "node.id==x"]


def test_a_single_string_merges_like_a_list_of_one_string():
    base = "services: {web: {image: a, dns: 1.1.1.1, env_file: a}}"
    more = "services: {web: {dns: [8.8.8.8], env_file: b}}"
    files = {"x.yml": base, "y.yml": more, "a": "A=1\nB=1", "b": "B=2"}
    container = stack_of(files, "x.yml", "y.yml").services[0]["TaskTemplate"]["ContainerSpec"]
    assert container["DNSConfig"] == {"Nameservers": ["1.1.1.1", "8.8.8.8"]}
    assert container["Env"] == ["A=1", "B=2"]


def test_options_of_another_log_driver_are_dropped():
    assert merged("logging: {driver: syslog, options: {b: c}}")["TaskTemplate"]["LogDriver"] == {
        "Name": "syslog",
        "Options": {"tag": "x", "b": "c"},
    }
    assert merged("logging: {driver: json-file}")["TaskTemplate"]["LogDriver"] == {
        "Name": "json-file"
    }


def test_reset_and_override_tags_discard_values_of_earlier_files():
    spec = merged("ports: !override ['1:1']\n    environment: !reset\n    deploy: !reset null")
    assert [port["PublishedPort"] for port in spec["EndpointSpec"]["Ports"]] == [1]
    assert "Env" not in spec["TaskTemplate"]["ContainerSpec"]
    assert spec["Mode"] == {"Replicated": {"Replicas": 1}}


def test_an_included_file_has_its_own_folder_and_variables():
    files = {
        "x.yml": "include: [db/stack.yml]\nservices: {web: {image: a}, db: {user: me}}\n",
        "db/stack.yml": "services: {db: {image: 'pg:$V', env_file: e, volumes: ['./d:/d']}}\n",
        "db/.env": "V=17",
        "db/e": "A=1",
    }
    stack = stack_of(files, "x.yml")
    db = next(s for s in stack.services if s["Name"] == "shop_db")["TaskTemplate"]["ContainerSpec"]
    assert (db["Image"], db["User"], db["Env"]) == ("pg:17", "me", ["A=1"])
    assert db["Mounts"][0]["Source"].endswith("/db/d")
    assert sorted(names(stack)) == ["db", "web"]


def test_a_tilde_path_of_an_unknown_user_is_not_expanded():
    """A shell treats ``~no-such-user`` the same way."""
    stack = stack_of("services: {web: {image: a, volumes: ['~no-such-user/x:/y']}}")
    [mount] = stack.services[0]["TaskTemplate"]["ContainerSpec"]["Mounts"]
    assert mount["Source"].endswith("/~no-such-user/x")


def test_extends_follows_a_chain_across_files():
    files = {
        "x.yml": "services:\n  web: {extends: {file: lib/c.yml, service: app}, user: me}\n",
        "lib/c.yml": "services:\n  app: {extends: base, command: run}\n"
        "  base: {image: a, user: root, env_file: e, environment: [B=2]}\n",
        "lib/e": "A=1\nB=1",
    }
    [spec] = stack_of(files, "x.yml").services
    container = spec["TaskTemplate"]["ContainerSpec"]
    assert (container["Image"], container["User"], container["Args"]) == ("a", "me", ["run"])
    assert container["Env"] == ["A=1", "B=2"]


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"x.yml": "include: [x.yml]\nservices: {a: {image: b}}"}, "x.yml includes itself"),
        (
            {"x.yml": "include: [y.yml]\nservices: {a: {image: b}}", "y.yml": "include: [x.yml]"},
            "x.yml includes itself",
        ),
        (
            {
                "x.yml": "services: {a: {image: b, extends: {file: y.yml, service: c}}}",
                "y.yml": "services: {c: {extends: {file: x.yml, service: a}}}",
            },
            "the service a extends itself",
        ),
        (
            {"x.yml": "include: [y.yml]\nservices: {a: {image: b}}", "y.yml": "a: ["},
            "a value is missing",
        ),
        (
            {"x.yml": "include: ['https://x/y.yml']\nservices: {a: {image: b}}"},
            "a file of this machine is wanted",
        ),
    ],
)
def test_include_cycles_extends_cycles_and_bad_includes_are_errors(files, message):
    with pytest.raises(StackError) as caught:
        stack_of(files, "x.yml")
    assert any(message in problem.message for problem in caught.value.problems)


def test_an_unreadable_file_does_not_hide_errors_of_other_files():
    files = {"x.yml": "services: {a: {image: '${'}}", "y.yml": "a: ["}
    with pytest.raises(StackError) as caught:
        stack_of(files)
    assert [problem.mark.source.name for problem in caught.value.problems] == ["x.yml", "y.yml"]


def test_extended_services_count_towards_the_size_limit():
    """Each file is within its limit, but a base counts once for each service that extends it."""
    labels = ",".join(f"l{i}=1" for i in range(5000))
    base = f"services: {{b: {{image: x, labels: [{labels}]}}}}"
    text = "services:\n" + "".join(
        f"  s{i}: {{extends: {{file: b.yml, service: b}}}}\n" for i in range(50)
    )
    with pytest.raises(StackError, match="1 problem") as caught:
        stack_of({"x.yml": text, "b.yml": base}, "x.yml")
    assert "values" in caught.value.problems[0].message


_DOUBLING = "A0=xxxxxxxxxx\n" + "".join(f"A{i}=$A{i - 1}$A{i - 1}\n" for i in range(1, 60))
_LONG = "A=" + "x" * 200_000


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"x.yml": "services: {a: {image: x, env_file: e}}", "e": _DOUBLING}, "too long"),
        ({"x.yml": "services: {a: {image: x}}", ".env": _DOUBLING}, "too long"),
        ({"x.yml": f"services: {{a: {{image: '{'$A' * 100_000}'}}}}", ".env": _LONG}, "too long"),
        (
            {"x.yml": f"services: {{a: {{image: x, dns: [{'$A,' * 9000}]}}}}", ".env": _LONG},
            "too long",
        ),
        (
            {
                "x.yml": "services:\n"
                + "".join(f"  s{i}: {{image: x, env_file: e}}\n" for i in range(2000)),
                "e": "".join(f"A{i}=\n" for i in range(9000)),
            },
            "more than 10000 values",
        ),
        (
            {
                "x.yml": f"include: [{'y.yml,' * 90}]\nservices: {{a: {{image: x}}}}",
                "y.yml": f"x-a: [{'a,' * 9000}]",
            },
            "or 40000 values in them",
        ),
    ],
    ids=["env_file", ".env", "text", "texts", "many env_file", "many include"],
)
def test_small_files_that_expand_beyond_the_limits_are_refused(files, message, monkeypatch):
    """Without a limit each of these takes all memory, or minutes."""
    monkeypatch.setattr("swarmlet.stack.variables.MAX_NODES", 10_000)
    monkeypatch.setattr("swarmlet.stack.project.MAX_READ", 40_000)
    with pytest.raises(StackError) as caught:
        stack_of(files, "x.yml")
    assert any(message in problem.message for problem in caught.value.problems)


def test_a_service_with_a_profile_is_enabled_only_by_that_profile():
    text = "services:\n  web: {image: a}\n  debug: {image: a, profiles: [dev, test]}\n"
    assert names(stack_of(text)) == ["web"]
    assert names(stack_of(text, profiles=["test"])) == ["web", "debug"]
    assert names(stack_of(text, profiles=["*"])) == ["web", "debug"]
    assert names(stack_of(text, variables={"COMPOSE_PROFILES": "a,dev"})) == ["web", "debug"]


def test_stack_config_output_needs_no_profile_and_no_variable(tmp_path):
    text = "services:\n  web: {image: a, profiles: [dev], tty: '$YES', init: '$NO'}\n"
    (tmp_path / "x.yml").write_text(text)
    project = load_project([f"{tmp_path}/x.yml"], {"YES": "y", "NO": "off"}, profiles=["dev"])
    specs = validate_stack(project, "shop").services
    assert stack_of(dump_stack(project.root)).services == specs


# --- order --------------------------------------------------------------------------------------


def test_depends_on_orders_services_into_deployment_stages():
    stack = stack_of(
        "services:\n  web: {image: a, depends_on: [api]}\n"
        "  api: {image: a, depends_on: {db: {condition: service_healthy, required: false},"
        " migrate: {condition: service_completed_successfully}, gone: {required: false}}}\n"
        "  db: {image: a}\n  migrate: {image: a, depends_on: [db]}\n"
    )
    assert stack.after["shop_api"] == (
        Dependency("shop_db", DependencyCondition.HEALTHY, required=False),
        Dependency("shop_migrate", DependencyCondition.COMPLETED),
    )
    order = deployment_stages([spec["Name"] for spec in stack.services], stack.after)
    assert order == [["shop_db"], ["shop_migrate"], ["shop_api"], ["shop_web"]]


def test_a_service_whose_completion_others_await_becomes_a_job():
    """A service that ends by its own settings keeps its mode; one that never ends is refused."""
    wait = "{x: {condition: service_completed_successfully}}"
    web = f"services:\n  web: {{image: a, depends_on: {wait}}}\n"
    modes = {
        "{image: a}": {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}},
        "{image: a, restart: on-failure}": {"Replicated": {"Replicas": 1}},
        "{image: a, deploy: {mode: global-job}}": {"GlobalJob": {}},
        "{image: a, restart: always}": {
            "ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}
        },
    }
    for text, mode in modes.items():
        assert stack_of(f"{web}  x: {text}\n").services[1]["Mode"] == mode
    for deploy in ("{mode: replicated}", "{restart_policy: {condition: any}}"):
        with pytest.raises(StackError) as caught:
            stack_of(f"{web}  x: {{image: a, deploy: {deploy}}}\n")
        assert "started again each time" in caught.value.problems[0].message


def test_services_that_wait_for_each_other_are_refused():
    with pytest.raises(StackError) as caught:
        stack_of("services:\n  a: {image: x, depends_on: [b]}\n  b: {image: x, depends_on: [a]}\n")
    assert "these wait for each other" in caught.value.problems[0].message


# --- extensions ---------------------------------------------------------------------------------


def test_x_swarmlet_keys_become_service_or_container_labels():
    [spec] = stack_of(
        "services: {web: {image: a, deploy: {x-swarmlet:"
        " {lb: {sticky: client-ip, weight: 50}, devices: [/dev/a, /dev/b], privileged: true}}}}"
    ).services
    ours = {k: v for k, v in spec["Labels"].items() if k.startswith("swarmlet.")}
    assert ours == {
        "swarmlet.lb.sticky": "client-ip",
        "swarmlet.devices": "/dev/a,/dev/b",
        "swarmlet.privileged": "true",
    }
    assert spec["TaskTemplate"]["ContainerSpec"]["Labels"]["swarmlet.lb.weight"] == "50"


def test_ports_that_share_an_address_are_published_only_there():
    [spec] = stack_of("services: {web: {image: a, ports: ['192.0.2.1:80:80']}}").services
    assert spec["Labels"]["swarmlet.publish.address"] == "192.0.2.1"
    [spec] = stack_of("services: {web: {image: a, ports: ['0.0.0.0:80:80', '81:81']}}").services
    assert "swarmlet.publish.address" not in spec["Labels"]


# --- as one file --------------------------------------------------------------------------------


def test_a_dumped_tree_loads_back_unchanged():
    """Numbers keep their spelling, and strings that look like other types keep their quotes."""
    text = "a: 1.10\nb: '1.10'\nd: {}\n"
    text += "c: ['yes', yes, ~, '~', '', 0x10, '22:22', \"a\\nb\", '$x', '#', ' ']\n"
    source = load(text.encode(), "x")
    again = load(dump_stack(source).replace("$$", "$").encode(), "y")
    assert again.to_builtins() == source.to_builtins()
    assert again.fields["a"].text == "1.10"
