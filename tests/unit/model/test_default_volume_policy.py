"""What the default volume policy says of specs for which it cannot do all."""

import msgspec
import pytest
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.default_policy import conflict, follows_one_of, warnings

DATA = {"Type": "volume", "Source": "data", "Target": "/data"}
HOST_PORT = {"Ports": [{"PublishedPort": 80, "TargetPort": 80, "PublishMode": "host"}]}
TWO = {"Replicated": {"Replicas": 2}}


def spec(name="db", mounts=(DATA,), constraints=(), **fields):
    template = {
        "ContainerSpec": {"Image": "a", "Mounts": mounts},
        "Placement": {"Constraints": constraints},
    }
    return msgspec.convert({"Name": name, "TaskTemplate": template, **fields}, ServiceSpec)


def with_driver(name="local", **options):
    return spec(
        mounts=[DATA | {"VolumeOptions": {"DriverConfig": {"Name": name, "Options": options}}}]
    )


@pytest.mark.parametrize(
    ("service", "text"),
    [
        (spec(Mode={"Global": {}}), "each node has its own local volume data"),
        (spec(Mode={"ReplicatedJob": {}}), "a job is not kept"),
        (spec(Mode=TWO), "several replicas are not kept"),
        (spec(mounts=[DATA | {"ReadOnly": True}]), "volumes that it only reads"),
        (spec(UpdateConfig={"Order": "start-first"}), "updates stop first"),
        (spec(mounts=[{"Type": "volume", "Target": "/d"}]), "the volume at /d has no name"),
        (with_driver("rexray"), "is left to its driver"),
        (with_driver(type="nfs", device=":/a"), "is left to its driver"),
        (with_driver(type="none", o="bind", device="/srv"), "has options, and is not moved"),
        (spec(mounts=[DATA, {"Type": "bind", "Source": "/srv", "Target": "/a"}]), "/srv stays"),
    ],
)
def test_each_case_that_the_default_policy_cannot_protect_gets_one_warning_with_advice(
    service, text
):
    (warning,) = warnings(service, [])
    assert text in warning
    assert "swarmlet.volumes.policy" in warning


@pytest.mark.parametrize(
    "service",
    [
        spec(),
        spec(Mode=TWO, constraints=["node.hostname == a"]),
        spec(Mode=TWO, Labels={"swarmlet.volumes.policy": "none"}),
        spec(Mode={"Global": {}}, mounts=[DATA | {"ReadOnly": True}]),
        with_driver(type="tmpfs", device="tmpfs"),
    ],
)
def test_a_service_whose_data_is_safe_or_has_its_own_settings_gets_no_warning(service):
    assert not list(warnings(service, []))


@pytest.mark.parametrize(
    ("first", "second", "is_parted"),
    [
        ("node.hostname==a", "node.hostname==b", True),
        ("node.hostname==a", "node.hostname!=A", True),
        ("node.hostname!=a", "node.hostname!=b", False),
        ("node.labels.x==a", "node.labels.y==b", False),
        ("node.platform.arch==amd64", "node.platform.arch==x86_64", False),
    ],
)
def test_constraints_keep_services_apart_only_if_they_contradict_each_other(
    first, second, is_parted
):
    assert bool(conflict(spec(constraints=[first]), spec("web", constraints=[second]))) == is_parted


def test_host_ports_and_anti_affinities_keep_services_apart():
    assert conflict(spec(EndpointSpec=HOST_PORT), spec("web", EndpointSpec=HOST_PORT))
    assert conflict(spec(), spec("web", EndpointSpec=HOST_PORT, Mode=TWO))
    assert conflict(spec(), spec("web", Labels={"swarmlet.placement.anti-affinity": "db"}))
    assert not conflict(spec(), spec("web", EndpointSpec=HOST_PORT))


def test_a_service_is_deployed_later_only_if_its_replicas_share_a_single_replicas_volume():
    web = spec("web", Mode=TWO)
    assert follows_one_of(web, [web, spec()])
    assert not follows_one_of(web, [web, spec(mounts=[])])
    assert not follows_one_of(spec(), [web, spec()])
