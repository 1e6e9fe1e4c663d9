"""The copy of a service keeps nothing by which it could reach production, or pass for it."""

import pytest
from msgspec.structs import replace
from swarmlet.control.stacks.rehearsals import specs
from swarmlet.control.stacks.rehearsals.members import Original
from swarmlet.model import service_labels
from swarmlet.model.access.grants import WORKERS_ONLY
from swarmlet.model.labels import Place
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import (
    ContainerSpec,
    Driver,
    EndpointSpec,
    Mount,
    NetworkAttachment,
    PortConfig,
    ServiceSpec,
    TaskSpec,
    VolumeOptions,
)
from swarmlet.model.stack_rehearsals import Rehearsal

REHEARSAL = Rehearsal(id="r1", stack="shop")
WHOLE = specs.WholeCopy(REHEARSAL, {"shop_web"}, {"real": "stand-in"})


def web(labels=None, networks=(), **container) -> ServiceSpec:
    template = TaskSpec(container_spec=ContainerSpec(**container), networks=networks)
    labels = (labels or {}) | {STACK_LABEL: "shop"}
    return ServiceSpec(name="shop_web", labels=labels, task_template=template)


def copy_of(spec: ServiceSpec, node_id: str = "", *, needs_worker: bool = False) -> ServiceSpec:
    return specs.copy_of(Original(spec, None, "", (), needs_worker), WHOLE, node_id, "")


def test_of_all_labels_it_keeps_only_those_that_act_inside_its_container():
    known = [*service_labels.SETTINGS[Place.SERVICE], *service_labels.SETTINGS[Place.CONTAINER]]
    labels = dict.fromkeys([*known, "traefik.enable", "swarm.cronjob.enable"], "original")
    spec = web(labels)
    container = ContainerSpec(labels=labels)
    copy = copy_of(replace(spec, task_template=TaskSpec(container_spec=container)))
    both = (*copy.labels.items(), *copy.task_template.container.labels.items())
    kept = {name.removeprefix("swarmlet.") for name, text in both if text == "original"}
    assert {name for name in kept if not name.startswith("ready.")} == {
        *("dns.links", "hooks.post-start", "image.pull", "restart.after-first-run", "runtime"),
        *("security-opt", "shm-size", "sidecar.kind", "sidecar.start"),
    }


def test_it_publishes_no_port_and_ships_no_log():
    spec = web()
    ports = EndpointSpec(ports=(PortConfig(target_port=80, publish_mode="host"),))
    template = replace(spec.task_template, log_driver=Driver(name="syslog"))
    copy = copy_of(replace(spec, endpoint_spec=ports, task_template=template))
    assert (copy.ports, copy.task_template.log_driver) == ((), Driver(name="json-file"))


def test_it_mounts_no_volume_of_production_and_nothing_of_the_node():
    folder = VolumeOptions(driver_config=Driver(options={"o": "bind", "device": "/srv"}))
    spec = web(
        mounts=(
            Mount(type="volume", source="pictures", target="/a"),
            Mount(type="volume", source="{{.Service.Name}}-{{.Task.Slot}}", target="/b"),
            Mount(type="volume", source="{{.Node.Hostname}}", target="/c"),
            Mount(type="volume", source="archive", target="/d", volume_options=folder),
            Mount(type="bind", source="/srv/sockets", target="/e", read_only=True),
            Mount(source="/var/run/docker.sock", target="/f"),
        )
    )
    assert [(m.source, m.target) for m in copy_of(spec).task_template.container.mounts] == [
        ("shop_rehearsal_r1_pictures", "/a"),
        ("shop_rehearsal_r1_shop_web-{{.Task.Slot}}", "/b"),
        ("", "/c"),
        ("", "/d"),
    ]
    assert len(list(specs.losses(spec))) == 4


def test_its_networks_are_stand_ins_in_which_it_has_productions_names():
    spec = web(networks=(NetworkAttachment(target="real", aliases=("web",)),))
    stand_in = NetworkAttachment(target="stand-in", aliases=("web", "shop_web"))
    assert copy_of(spec).effective_networks == (stand_in,)


@pytest.mark.parametrize("network", ["host", "bridge"])
def test_a_network_of_the_node_is_left_out_and_named(network):
    spec = web(networks=(NetworkAttachment(target=network),))
    assert copy_of(spec).effective_networks == ()
    assert list(specs.losses(spec)) == [f"the node's network {network}"]


def test_it_loses_the_capabilities_that_act_on_the_host():
    spec = web(capability_add=("CAP_CHOWN", "IPC_LOCK", "CAP_SYS_TIME", "NET_ADMIN", "ALL"))
    assert copy_of(spec).task_template.container.capability_add == ("CAP_CHOWN", "IPC_LOCK")


def test_a_deployers_copy_stays_off_the_managers():
    placement = copy_of(web(), needs_worker=True).task_template.effective_placement
    assert placement.constraints == (WORKERS_ONLY,)
