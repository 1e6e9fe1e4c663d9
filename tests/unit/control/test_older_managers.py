"""The declaration of a label decides whether it is refused while a manager is older."""

import pytest
from swarmlet.control.older_managers import check_cluster, check_service
from swarmlet.errors import FailedPrecondition
from swarmlet.model.labels import Label, Place
from swarmlet.model.service_labels import SETTINGS
from swarmlet.model.since import FORMATS
from swarmlet.model.specs import ClusterSpec, ContainerSpec, ServiceSpec, TaskSpec
from swarmlet.state.store import Store


def write(release, labels, place=Place.SERVICE):
    view = Store()
    view.format = FORMATS[release]
    if place is Place.CLUSTER:
        check_cluster(view, ClusterSpec(), ClusterSpec(labels=labels))
        return
    container = ContainerSpec(image="app", labels=labels if place is Place.CONTAINER else {})
    own = labels if place is Place.SERVICE else {}
    check_service(view, ServiceSpec(labels=own, task_template=TaskSpec(container_spec=container)))


@pytest.mark.parametrize("place", [Place.SERVICE, Place.CONTAINER, Place.CLUSTER])
def test_declaring_a_labels_release_is_enough_to_refuse_it_while_a_manager_is_older(
    monkeypatch, place
):
    label = Label("swarmlet.greeting", str, places=(place,), since="0.6")
    monkeypatch.setitem(SETTINGS[place], label.name, label)
    with pytest.raises(FailedPrecondition, match="greeting: a manager with an older release"):
        write("0.5", {label.name: "ahoy"}, place)
    write("0.6", {label.name: "ahoy"}, place)


@pytest.mark.parametrize(
    ("name", "text", "too_old", "first"),
    [
        ("swarmlet.http.2.http2", "false", "0.3", "0.4"),
        ("swarmlet.http.protocol", "https", "0.3", "0.4"),
        ("swarmlet.http.response-headers", "X-City: Köln", "0.4", "0.5"),
        ("swarmlet.backup.to", "none", "0.4", "0.5"),
        ("swarmlet.depends-on", "db:service_healthy", "0.5", "0.6"),
    ],
)
def test_a_setting_is_accepted_from_the_release_that_acts_on_it(name, text, too_old, first):
    with pytest.raises(FailedPrecondition, match=name):
        write(too_old, {name: text})
    write(first, {name: text})


@pytest.mark.parametrize(
    ("name", "text", "place"),
    [
        ("swarmlet.scale.max", "3", Place.SERVICE),
        ("swarmlet.min-available", "1", Place.SERVICE),
        ("swarmlet.ready.optional", "false", Place.CONTAINER),
        ("swarmlet.http.trusted-headers", "X-Forwarded-Host", Place.CLUSTER),
    ],
)
def test_a_setting_that_may_wait_for_the_upgrade_is_accepted(name, text, place):
    write("0.1", {name: text}, place)
