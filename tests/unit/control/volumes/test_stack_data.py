"""Which data is a stack's, and which of it a removal with the volumes takes."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import operations
from swarmlet.control.volumes.stack_data import stack_data
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import Mount, VolumeOptions
from swarmlet.model.volumes.records import BackupRecord, VolumeGroup
from swarmlet.model.volumes.reports import DataKind, StackData
from swarmlet.model.volumes.requests import ASIDE_LABEL, RESTORED_LABEL, NodeVolume

from tests.fakes.volumes import VolumeWorld
from tests.fakes.world import a_service

SHOP = {STACK_LABEL: "shop"}
RESTORED = {RESTORED_LABEL: "prod_data"}


def with_mounts(ident, stack, *mounts):
    service = a_service(ident, replicas=0, labels={STACK_LABEL: stack})
    template = service.spec.task_template
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    return replace(service, spec=replace(service.spec, task_template=template))


@pytest.fixture
def world():
    own = {"type": "volume", "target": "/d", "volume_options": VolumeOptions(labels=SHOP)}
    mounts = (
        *(Mount(source=name, **own) for name in ("shop_data", "shop_{{.Task.Slot}}", "precious")),
        Mount(type="volume", source="shop_external", target="/e"),
        Mount(type="bind", source="/srv/shop", target="/s"),
        Mount(type="bind", source="/etc/hosts", target="/h", read_only=True),
    )
    world = VolumeWorld()
    world.service(with_mounts("web", "shop", *mounts))
    world.service(with_mounts("eu", "shop_eu"))
    return world


def kinds(world, volume):
    return [data.kind for data in stack_data(world.store, "shop", {"n1": [volume]}) if data.node]


@pytest.mark.parametrize(
    ("name", "fields", "kind"),
    [
        ("shop_data", {"labels": SHOP}, DataKind.VOLUME),
        ("shop_data", {"labels": SHOP, "storage": "nfs"}, DataKind.ON_STORAGE),
        ("shop_data", {"labels": RESTORED}, DataKind.RESTORED),
        ("shop_2", {"labels": RESTORED}, DataKind.RESTORED),
        ("shop_data", {}, DataKind.OTHER_VOLUME),
        ("shop_data", {"labels": RESTORED | {STACK_LABEL: "bank"}}, DataKind.OTHER_VOLUME),
        ("shop_external", {"labels": RESTORED}, DataKind.OTHER_VOLUME),
        ("shop_yesterday", {"labels": RESTORED}, DataKind.OTHER_VOLUME),
        ("precious", {"labels": RESTORED}, DataKind.OTHER_VOLUME),
        ("precious-aside-1", {"labels": {ASIDE_LABEL: "precious"}}, DataKind.SET_ASIDE),
        ("shop_data", {"is_snapshot": True}, DataKind.COPY),
        ("shop_eu_data", {"labels": RESTORED}, None),
        ("bank_data", {}, None),
    ],
)
def test_an_unlabelled_volume_belongs_to_a_stack_only_if_it_is_declared_and_was_restored(
    world, name, fields, kind
):
    assert kinds(world, NodeVolume(name=name, **fields)) == ([kind] if kind else [])


def test_a_volume_that_was_restored_before_the_first_deployment_is_the_stacks(world):
    world.ok(operations.write(VolumeGroup(names=("shop_data",), primary="n1", restored_as=5)))
    assert kinds(world, NodeVolume(name="shop_data")) == [DataKind.RESTORED]
    assert kinds(world, NodeVolume(name="shop_data", labels={"by": "compose"})) == [
        DataKind.OTHER_VOLUME
    ]


def test_the_data_of_a_stack_lists_its_writable_folders_and_only_its_own_backups(world):
    for name in ("shop_data", "bank_data"):
        record = BackupRecord(repository=f"/{name}")
        world.ok(operations.write(VolumeGroup(names=(name,), primary="n1", backups=(record,))))
    assert stack_data(world.store, "shop", {}) == [
        StackData(DataKind.BACKUPS, "/shop_data"),
        StackData(DataKind.FOLDER, "/srv/shop"),
    ]
