"""Secrets and configs in the state machine: names, labels, and references from services."""

from typing import Any

import pytest
from msgspec.structs import replace
from swarmlet.model.objects import Config, Secret, Service
from swarmlet.model.specs import SecretReference
from swarmlet.model.update_states import UpdateState
from swarmlet.state import snapshot
from swarmlet.state.commands import (
    AnyCommand,
    DeleteConfig,
    DeleteSecret,
    DeleteService,
    PutConfig,
    PutSecret,
    PutService,
)

from tests.fakes.world import World, a_config, a_file, a_secret, a_service

KINDS = pytest.mark.parametrize("kind", ["secret", "config"])


def make(kind: str, name: str, data: bytes = b"data") -> Secret | Config:
    return a_secret(name, data=data) if kind == "secret" else a_config(name, data=data)


def put(item: Secret | Config, expect: int = 0) -> AnyCommand:
    if isinstance(item, Secret):
        return PutSecret(secret=item, expect=expect)
    return PutConfig(config=item, expect=expect)


def delete(item: Secret | Config) -> AnyCommand:
    return DeleteSecret(id=item.id) if isinstance(item, Secret) else DeleteConfig(id=item.id)


def stored(world: World, item: Secret | Config) -> Any:
    table = world.store.secrets if isinstance(item, Secret) else world.store.configs
    return table.get(item.id)


def using(kind: str, name: str, service_id: str = "web") -> Service:
    return a_service(service_id, **{f"{kind}s": (name,)})


def refusal(world: World, command: AnyCommand) -> tuple[str, str]:
    before = snapshot.snapshot_store(world.store)()
    (outcome,) = world.do(command)
    assert outcome is not None
    world.store.index -= 1
    assert snapshot.snapshot_store(world.store)() == before
    return outcome.code, outcome.message


@KINDS
def test_secret_and_config_names_are_unique_within_their_kind(kind):
    world = World()
    world.secrets(a_secret("same"))
    world.configs(a_config("same"))
    again = replace(make(kind, "same"), id="other")
    assert refusal(world, put(again)) == (
        "exists",
        f"rpc error: code = AlreadyExists desc = {kind} same already exists",
    )


@KINDS
def test_updating_a_secret_or_config_changes_only_its_labels(kind):
    world = World()
    item = make(kind, "one", b"first")
    world.ok(put(item))
    world.pass_time(5)
    spec = replace(item.spec, name="renamed", labels={"a": "b"})
    changed = replace(item, spec=spec, data=b"second")
    assert refusal(world, put(changed, expect=7))[0] == "conflict"
    world.ok(put(changed, expect=stored(world, item).version))
    updated = stored(world, item)
    assert (updated.spec.name, updated.spec.labels, updated.data) == ("one", {"a": "b"}, b"first")
    assert (updated.version, updated.updated_at) == (world.store.index, world.now)
    assert updated.created_at < updated.updated_at


@KINDS
def test_secret_or_config_in_use_cannot_be_deleted(kind):
    world = World()
    item = make(kind, "one")
    world.ok(put(item))
    world.service(using(kind, "one", "b"))
    text = f"rpc error: code = InvalidArgument desc = {kind} 'one' is in use by the following "
    assert refusal(world, delete(item)) == ("invalid", text + "service: name-b")
    world.service(using(kind, "one", "a"))
    assert refusal(world, delete(item)) == ("invalid", text + "services: name-a, name-b")
    world.ok(DeleteService(id="a"), DeleteService(id="b"), delete(item))
    assert stored(world, item) is None
    assert refusal(world, delete(item)) == ("not-found", f"{kind} {item.id} not found")
    world.ok(put(item))  # its name is free again


@KINDS
def test_service_cannot_refer_to_a_missing_secret_or_config(kind):
    world = World()
    single = PutService(service=using(kind, "one"), expect=0)
    text = "rpc error: code = InvalidArgument desc = "
    assert refusal(world, single) == ("invalid", f"{text}{kind} not found: one")
    both = a_service(**{f"{kind}s": ("two", "one")})
    many = PutService(service=both, expect=0)
    assert refusal(world, many) == ("invalid", f"{text}{kind}s not found: two, one")


def test_secret_reference_with_a_wrong_name_is_refused():
    world = World()
    world.secrets(a_secret("key"))
    wrong = SecretReference(secret_id="id-key", secret_name="other", file=a_file("key"))
    service = a_service()
    template = service.spec.task_template
    container = replace(template.container, secrets=(wrong,))
    spec = replace(service.spec, task_template=replace(template, container_spec=container))
    command = PutService(service=replace(service, spec=spec), expect=0)
    assert refusal(world, command)[1].endswith("secret not found: other")


def test_a_rollback_to_a_secret_that_is_gone_is_not_refused():
    """Its tasks report the missing secret; a refusal would leave the failed update in place."""
    world = World()
    world.secrets(a_secret("key"))
    world.service(using("secret", "key"))
    world.update(a_service())
    world.ok(DeleteSecret(id="id-key"))
    world.roll_back()
    status = world.found().update_status
    assert status is not None
    assert status.state is UpdateState.ROLLBACK_STARTED


def test_a_snapshot_holds_secrets_and_configs():
    world = World()
    world.secrets(a_secret("b"), a_secret("a"))
    world.configs(a_config("a", data=b"\0\xff"))
    again = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    assert [item.spec.name for item in again.secrets.ordered()] == ["a", "b"]
    named = again.configs.by_name("a")
    assert named is not None
    assert named.data == b"\0\xff"


@KINDS
def test_secret_and_config_data_never_appears_in_a_repr(kind):
    item = make(kind, "one", b"hidden")
    for shown in (repr(item), str(put(item)), f"{[item]}"):
        assert "hidden" not in shown
        assert "one" in shown
