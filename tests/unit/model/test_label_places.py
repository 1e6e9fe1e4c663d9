"""A swarmlet label without effect gets a warning with the right spelling or place."""

import msgspec
import pytest
from swarmlet.control.service_notes import service_notes
from swarmlet.model import label_places
from swarmlet.model.labels import Place
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.notices import texts_of
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.validate.network import network_warnings
from swarmlet.model.validate.specs import service_warnings

from tests.fakes.world import World, a_service
from tests.unit.stack.stacks import stack_of


def reason(name, place=Place.SERVICE):
    return dict(label_places.warnings([name], place)).get(name)


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("swarmlet.cron", "schedule"),
        ("swarmlet.priority", "placement.priority"),
        ("swarmlet.lb.stiky", "lb.sticky"),
        ("swarmlet.job.rerum", "job.rerun"),
        ("swarmlet.scale.maks", "scale.max"),
        ("Swarmlet.Schedule", "schedule"),
        ("SWARMLET_SCALE_MAX", "scale.max"),
        ("swarmlet-schedule", "schedule"),
        ("swarmlet.scale.down_window", "scale.down-window"),
        ("swarmlet.scale.downWindow", "scale.down-window"),
        ("swarmlett.schedule", "schedule"),
        ("x-swarmlet.schedule", "schedule"),
        ("io.swarmlet/schedule", "schedule"),
        ("swarmlet.schedule ", "schedule"),
        ("swarmlet.swarmlet.schedule", "schedule"),
    ],
)
def test_a_misspelt_label_gets_a_spelling_suggestion(name, meant):
    assert reason(name) == f"swarmlet has no such label; did you mean swarmlet.{meant}?"


@pytest.mark.parametrize("place", Place)
def test_every_unknown_label_gets_a_warning_even_without_a_near_match(place):
    names = [f"swarmlet.zebra{number}" for number in range(50)]
    assert dict(label_places.warnings(names, place)) == dict.fromkeys(
        names, "swarmlet has no such label"
    )


@pytest.mark.parametrize(
    ("name", "place", "advice"),
    [
        ("swarmlet.schedule", Place.CONTAINER, "on the service"),
        ("swarmlet.volumes.policy", Place.VOLUME, "on the service"),
        ("swarmlet.volume.policy", Place.VOLUME, "on the service"),
        ("swarmlet.lb.weight", Place.NODE, "on the containers of a service"),
        ("swarmlet.privileged", Place.PLAIN_CONTAINER, "on the service"),
        ("swarmlet.images.copies", Place.SERVICE, "for the cluster"),
        ("swarmlet.placement.priority", Place.CLUSTER, "on the service"),
        ("swarm.cronjob.enable", Place.CONTAINER, "on the service"),
    ],
)
def test_a_misplaced_label_gets_advice_on_where_to_set_it(name, place, advice):
    assert f"set it {advice}" in reason(name, place)


@pytest.mark.parametrize(
    "name", ["traefik.enable", "swarm.cronjob.schedule", "swarmpit.agent", "swarmnet.zone", "app"]
)
def test_labels_of_other_tools_get_no_warning(name):
    assert reason(name) is None


def test_unknown_labels_on_services_containers_volumes_and_networks_get_warnings():
    mount = {"Type": "volume", "Target": "/d", "VolumeOptions": {"Labels": {"swarmlet.c": ""}}}
    container = {"Labels": {"swarmlet.b": "", "swarmlet.gpus": "1"}, "Mounts": [mount]}
    labels = {"swarmlet.a": "", "swarmlet.scale.current": "1"}
    spec = {"Labels": labels, "TaskTemplate": {"ContainerSpec": container}}
    assert texts_of(service_warnings(msgspec.convert(spec, ServiceSpec))) == [
        f"Labels.swarmlet.{name}: swarmlet has no such label" for name in "abc"
    ]
    assert len(network_warnings(NetworkSpec(name="n", labels={"swarmlet.d": ""}))) == 1


def test_the_notes_of_a_service_name_its_labels_without_effect():
    world = World()
    world.service(a_service(labels={"swarmlet.a": "1"}))
    notes = service_notes(world.store, world.found())
    assert ("label", "swarmlet.a: swarmlet has no such label") in notes


def test_a_stack_file_warns_of_each_unknown_label_at_its_line():
    stack = stack_of("""\
services:
  web:
    image: nginx
    labels: [swarmlet.a=1]
    deploy: {labels: {swarmlet.b: 1}}
networks: {front: {labels: [swarmlet.c]}}
volumes: {data: {labels: {swarmlet.d: 1}}}
secrets: {key: {content: a, labels: {swarmlet.e: 1}}}
configs: {page: {content: a, labels: {swarmlet.f: 1}}}
""")
    locations = [(warning.mark.line + 1, warning.path[-1]) for warning in stack.warnings]
    assert locations == list(zip(range(4, 10), "abcdef", strict=True))


@pytest.mark.parametrize(
    ("label", "on_service", "is_warned"),
    [
        ("traefik.enable", {}, True),
        ("traefik.enable", {"traefik.enable": "true"}, False),
        ("swarmlet.scale.paused", {"swarmlet.scale.paused": "false"}, True),
        ("swarmlet.scale.paused", {"swarmlet.scale.paused": "true"}, False),
    ],
)
def test_a_misplaced_container_label_gets_a_warning_unless_the_service_has_it_too(
    label, on_service, is_warned
):
    template = {"ContainerSpec": {"Labels": {label: "true"}}}
    spec = msgspec.convert({"Labels": on_service, "TaskTemplate": template}, ServiceSpec)
    assert (label in dict(label_places.service_warnings(spec))) == is_warned
