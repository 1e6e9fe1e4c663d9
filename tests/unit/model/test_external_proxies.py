"""The shutdown delay behind Traefik, and warnings for settings that cannot work behind it."""

import pytest
from msgspec.structs import replace
from swarmlet.model import service_labels
from swarmlet.model.external_proxies import shutdown_delay
from swarmlet.model.quantities import NANOS
from swarmlet.model.specs import UpdateConfig

from tests.fakes.world import a_job, a_service

DELAY = "swarmlet.lb.shutdown-delay"
TASKS = {"traefik.enable": "true"}
VIP = TASKS | {"traefik.swarm.lbswarm": "true"}
SLEEP = {"swarmlet.scale.min": "0", "swarmlet.scale.max": "3"}
STEPS = {"swarmlet.update.steps": "10%:1m,100%"}
STICKY = {"swarmlet.lb.sticky": "client-ip"}
COOKIE = "traefik.http.services.web.loadBalancer.sticky.cookie"
START_FIRST = UpdateConfig(parallelism=1, order="start-first")


def warnings(labels, **options):
    spec = a_service(labels=labels, networks=("front",), **options).spec
    return {name: text for name, text in service_labels.warnings(spec) if "Traefik" in text}


@pytest.mark.parametrize(
    ("labels", "seconds"),
    [
        ({}, 0),
        (TASKS, 20),
        ({"traefik.http.routers.web.rule": "Host(`a`)"}, 20),
        ({"Traefik.Enable": "True"}, 20),
        ({"traefik.enable": "false", "traefik.http.routers.web.rule": "Host(`a`)"}, 0),
        (VIP, 0),
        (TASKS | {"traefik.docker.LBSwarm": "1"}, 0),
        (TASKS | {"traefik.swarm.lbswarm": "false"}, 20),
        (TASKS | {DELAY: "0"}, 0),
        ({DELAY: "45s"}, 45),
    ],
)
def test_the_shutdown_delay_applies_by_default_only_if_traefik_routes_to_tasks(labels, seconds):
    assert shutdown_delay(a_service(labels=labels).spec) == seconds * NANOS


def test_a_shutdown_delay_on_a_job_is_ignored_with_a_warning():
    spec = replace(a_job().spec, labels=TASKS | {DELAY: "5s"})
    assert shutdown_delay(spec) == 0
    assert "has no effect" in dict(service_labels.warnings(spec))[DELAY]


@pytest.mark.parametrize("text", ["20", "-1s", "6m", ""])
def test_an_invalid_shutdown_delay_is_refused(text):
    assert DELAY in dict(service_labels.problems(a_service(labels={DELAY: text}).spec))


@pytest.mark.parametrize(
    ("labels", "place", "remedy"),
    [
        (TASKS | SLEEP, "swarmlet.scale.min", "set the label traefik.swarm.lbswarm=true"),
        (TASKS | STEPS, "swarmlet.update.steps", "set the label traefik.swarm.lbswarm=true"),
        (SLEEP | {"traefik.docker.network": "a"}, "swarmlet.scale.min", "traefik.docker.lbswarm"),
        (TASKS | STICKY, "swarmlet.lb.sticky", "sticky.cookie=true"),
        (VIP | STICKY, "swarmlet.lb.sticky", "remove the label traefik.swarm.lbswarm"),
        (VIP | {COOKIE: "true"}, COOKIE, "remove the label traefik.swarm.lbswarm"),
        (VIP | {"traefik.docker.network": "a"}, "traefik.docker.network", "as traefik.swarm.*"),
    ],
)
def test_a_traefik_warning_names_the_label_and_the_remedy(labels, place, remedy):
    ((name, text),) = warnings(labels).items()
    assert name == place
    assert remedy in text


@pytest.mark.parametrize(
    "labels", [TASKS, VIP, VIP | SLEEP | STEPS, SLEEP | STEPS | STICKY, TASKS | {COOKIE: "true"}]
)
def test_settings_that_work_behind_traefik_get_no_warning(labels):
    assert not warnings(labels, update=START_FIRST)


def test_traefik_lbswarm_with_dnsrr_gets_a_warning():
    assert "use mode vip" in warnings(VIP, endpoint="dnsrr")["traefik.swarm.lbswarm"]
    assert not warnings(TASKS, endpoint="dnsrr")


@pytest.mark.parametrize(("labels", "warns"), [(TASKS, True), (VIP, False)])
def test_weights_get_a_warning_unless_traefik_uses_the_virtual_address(labels, warns):
    spec = a_service(labels=labels).spec
    container = replace(spec.task_template.container, labels={"swarmlet.lb.weight": "5"})
    spec = replace(spec, task_template=replace(spec.task_template, container_spec=container))
    assert ("swarmlet.lb.weight" in dict(service_labels.warnings(spec))) is warns


@pytest.mark.parametrize(
    ("replicas", "parallelism", "warns"), [(1, 1, True), (3, 0, True), (2, 1, False)]
)
def test_a_rollback_that_stops_all_tasks_is_warned_of(replicas, parallelism, warns):
    rollback = UpdateConfig(parallelism=parallelism)
    assert bool(warnings(TASKS, replicas=replicas, update=START_FIRST, rollback=rollback)) is warns
