"""How a deployment compares specs, and the commands for stack files that need no daemon."""

import copy
import json
from pathlib import Path

import msgspec
import pytest
from swarmlet.api.core.shapes import service_spec_to_json, strip_client_defaults
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.ports import describe_published_ports
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.base import Editable
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.spec_diff import comparable
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_planning.updates import preserve_unmanaged_fields, runs_again

from tests.fakes import swarm
from tests.unit.stack.stacks import stack_of

SHOP = """
services:
  web: {image: "nginx:1.29", deploy: {replicas: 2}}
  db: {image: "postgres:17"}
"""


@pytest.fixture
def shop(tmp_path):
    path = tmp_path / "shop.yml"
    path.write_text(SHOP)
    return str(path)


def test_image_keeps_its_digest_while_the_file_names_the_same_tag():
    spec, _ = stack_of(SHOP).services
    before = copy.deepcopy(spec)
    before["TaskTemplate"]["ContainerSpec"]["Image"] = "nginx:1.29@sha256:abc"
    existing = Editable(decode({"Spec": before}, ApiService), {"Spec": before})
    assert DesiredService(spec, existing, None, {}).changed is None


#: A stack with partial sections that the server fills in, and zero values that it omits.
PARTIAL_SECTIONS = """
services:
  a:
    image: a
    ports: [80, {target: 81, mode: host}]
    healthcheck: {interval: 5s}
    volumes: [/x, {type: bind, source: /a, target: /b, bind: {create_host_path: false}}]
    secrets: [s]
    deploy:
      update_config: {parallelism: 2}
      rollback_config: {delay: 1s}
      restart_policy: {delay: 0s}
      resources: {limits: {cpus: "1"}}
  b:
    image: a
    stop_grace_period: 0s
    healthcheck: {retries: 0}
    depends_on: {c: {condition: service_completed_successfully}}
    deploy:
      replicas: 0
      update_config: {order: stop-first, failure_action: pause, delay: 0s, monitor: 0s}
      rollback_config: {}
      restart_policy: {max_attempts: 0}
  c: {image: a}
secrets: {s: {content: x}}
"""


def test_spec_returned_by_the_server_compares_equal_to_the_files():
    """Otherwise, deploying the same file again would update services."""
    for spec in stack_of(PARTIAL_SECTIONS).services:
        stored = strip_client_defaults(msgspec.convert(spec, ServiceSpec))
        shown = json.loads(msgspec.json.encode(service_spec_to_json(stored)))
        assert preserve_unmanaged_fields(spec, shown) == comparable(shown)


def test_second_deployment_keeps_parallelism_0():
    (spec,) = stack_of(
        "services: {a: {image: a, deploy: {update_config: {parallelism: 0}}}}"
    ).services
    assert preserve_unmanaged_fields(spec, spec)["UpdateConfig"] == {"Parallelism": 0}


def test_order_of_ports_is_ignored_in_comparisons():
    """Docker's client sorts them; others take the file's order."""
    web, dns, any_ = (
        {"PublishedPort": 80, "TargetPort": 8080},
        {"PublishedPort": 53},
        {"TargetPort": 9},
    )
    before = {"EndpointSpec": {"Ports": [web, dns, any_]}}
    assert comparable(before) == comparable({"EndpointSpec": {"Ports": [any_, dns, web]}})


def test_comparison_keeps_labels_and_zero_replicas_that_look_like_defaults():
    spec = {"Labels": {"Mode": "vip", "empty": ""}, "EndpointSpec": {"Mode": "vip"}, "X": 0}
    assert comparable(spec) == {"Labels": {"Mode": "vip", "empty": ""}}
    assert comparable({"Replicated": {"Replicas": 0}}) == {"Replicated": {"Replicas": 0}}


def test_validate_and_config_need_no_daemon(cli, api, shop):
    assert cli("stack", "validate", shop).err == "valid: 2 services\n"
    assert cli("stack", "validate", "-c", shop).err == "valid: 2 services\n"
    assert cli("stack", "validate").status == 2
    assert "  web:\n    image: nginx:1.29\n" in cli("stack", "config", "-c", shop).out
    specs = json.loads(cli("--format", "json", "stack", "config", "-c", shop, "shop").out)
    assert [s["Name"] for s in specs] == ["shop_web", "shop_db"]
    assert not api.requests


def test_validate_says_where_the_default_volume_policy_cannot_apply(cli, tmp_path):
    file = tmp_path / "data.yml"
    file.write_text("""\
services:
  db: {image: a, volumes: ["rows:/d"]}
  web: {image: a, volumes: ["media:/d"], deploy: {replicas: 2}}
  cache: {image: a, volumes: ["media:/d"], deploy: {x-swarmlet: {volumes: {policy: none}}}}
  left: {image: a, volumes: ["both:/d"], deploy: {placement: {constraints: [node.role==worker]}}}
  right: {image: a, volumes: ["both:/d"], deploy: {placement: {constraints: [node.role!=worker]}}}
volumes: {rows: {}, media: {}, both: {}}
""")
    done = cli("stack", "validate", str(file))
    replicas, parted, verdict = done.err.splitlines()
    assert "services.web.volumes: several replicas are not kept with their volumes" in replicas
    assert "stack_left and stack_right do not share volume stack_both" in parted
    assert (done.status, verdict) == (0, "valid: 5 services")


def test_deploy_lists_the_ports_that_are_published_on_every_node():
    """Consecutive ports form a range, and ports in host mode are omitted."""
    ports = [
        *({"TargetPort": 80, "PublishedPort": port} for port in (8001, 8000, 8002)),
        {"TargetPort": 53, "PublishedPort": 53, "Protocol": "udp"},
        {"TargetPort": 81, "PublishedPort": 81, "PublishMode": "host"},
    ]
    web = swarm.service("shop_web") | {"Endpoint": {"Ports": ports}}
    assert [*describe_published_ports([decode(web, ApiService)])] == [
        "shop_web is published on ports 8000-8002, 53/udp of every node"
    ]


def test_stack_files_can_be_a_comma_list_and_use_the_stacks_name(cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.yml").write_text("services: {web: {image: x}}")
    Path("b.yml").write_text("services: {web: {hostname: '${COMPOSE_PROJECT_NAME}-web'}}")
    assert "hostname: shop-web" in cli("stack", "config", "-c", "a.yml,b.yml", "shop").out
    unnamed = cli("stack", "config", "-c", "a.yml", "-c", "b.yml")
    assert "COMPOSE_PROJECT_NAME is not set" in unnamed.err
    Path("a.yml,b.yml").write_text("services: {one: {image: y}}")
    assert "one:" in cli("stack", "config", "-c", "a.yml,b.yml").out


@pytest.mark.parametrize(("enable", "runs"), [("true", False), ("false", True)])
def test_a_deploy_does_not_run_a_cronjob(enable, runs):
    labels = {"swarm.cronjob.enable": enable, "swarm.cronjob.schedule": "@hourly"}
    assert (
        runs_again(decode({"Mode": {"ReplicatedJob": {}}, "Labels": labels}, ServiceSpec)) is runs
    )
