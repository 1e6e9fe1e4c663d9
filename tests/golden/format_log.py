"""Records logs of the current format. Run ``python -m tests.golden.format_log`` at a release.

It records random logs, and stories with what random commands do not reach.
"""

import gzip
import hashlib
from collections.abc import Iterator
from pathlib import Path

import msgspec
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from msgspec import inspect
from msgspec.structs import replace
from swarmlet.control.access import verdict
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Author, NodeState, Service, Task, TaskState
from swarmlet.model.specs import PortConfig, Role, ServiceSpec, UpdateConfig
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats, fsm, snapshot
from swarmlet.state.access import grants_of
from swarmlet.state.commands import (
    FORMAT,
    AnnotateTasks,
    AnyCommand,
    Batch,
    ChangeTasks,
    DeleteService,
    Outcome,
    PutNetwork,
    PutService,
    TaskAnnotation,
    TaskChange,
    decode,
    encode,
    encode_outcomes,
)
from swarmlet.state.store import Store

from tests.fakes.deployers import current_node, shop_spec, two_stacks, volume
from tests.fakes.world import World, a_network, a_node, a_service
from tests.property.commands import commands, instants, resolved

#: Log entries, each with the digest of the state after it.
Log = list[tuple[bytes, bytes]]

DEPLOYER, ADMIN = Author(client="ci"), Author(user="root")

entries = st.tuples(instants, st.lists(commands, min_size=1, max_size=6).map(tuple))


def digest(store: Store, outcomes: list[Outcome]) -> bytes:
    """A short digest of the state and of an entry's outcomes."""
    data = snapshot.snapshot_store(store)() + encode_outcomes(outcomes)
    return hashlib.sha256(data).digest()[:8]


def random_logs() -> list[Log]:
    logs: list[Log] = []

    @seed(FORMAT)
    @settings(
        max_examples=100, database=None, deadline=None, suppress_health_check=list(HealthCheck)
    )
    @given(st.lists(entries, min_size=20, max_size=24))
    def run(batches: list[tuple[Instant, tuple[AnyCommand, ...]]]) -> None:
        store, log = Store(), Log()
        for at, batch in batches:
            data = encode(tuple(resolved(store, command) for command in batch), at)
            log.append((data, digest(store, fsm.apply(store, decode(data), store.index + 1))))
        logs.append(log)

    run()
    return logs


class Recording(World):
    """A world that records its log entries."""

    def __init__(self) -> None:
        super().__init__()
        self.store = Store()
        self.log: Log = []
        #: The format of the next entries.
        self.level = FORMAT

    def do(self, *commands: AnyCommand) -> list[Outcome]:
        data = encode(commands, self.now, self.level)
        outcomes = fsm.apply(self.store, decode(data), self.store.index + 1)
        self.log.append((data, digest(self.store, outcomes)))
        return outcomes


def publishing() -> Log:
    world = Recording()
    world.history_limit(1)
    world.nodes(*(a_node(f"n{i}", cpus=64) for i in range(3)))
    world.networks(a_network("ingress"), a_network("a"))

    def publish(first: int, last: int) -> None:
        ports = (PortConfig(target_port=80),)
        services = (a_service(f"s{i}", replicas=1, ports=ports) for i in range(first, last))
        world.do(*(PutService(service=service, expect=0) for service in services))
        world.settle()

    for start in range(0, 130, 10):
        publish(start, start + 10)
    updates = UpdateConfig(parallelism=2)
    world.service(a_service("web", replicas=4, networks=("a",), update=updates))
    world.run()
    world.update(a_service("web", replicas=5, image="app:2", networks=("a",), update=updates))
    world.finish("web")
    world.do(*(DeleteService(id=f"s{i}") for i in range(40)))
    world.run()
    world.pass_time(20)
    publish(200, 230)
    world.node_state("n1", NodeState.DOWN)
    world.run()
    return world.log


def serving() -> Log:
    """Tasks report their ports and their readiness, and a budget refuses one of two stops."""
    world = Recording()
    world.nodes(a_node("n0"), a_node("n1"))
    world.service(a_service("web"))
    world.run()
    first, second, third = sorted(task.id for task in world.store.active_tasks("web"))
    world.report(first, TaskState.RUNNING, listens=(80, 81))
    world.report(second, TaskState.RUNNING, listens=(80,), unready="its check fails")
    world.pass_time(20)
    world.ok(AnnotateTasks(annotations=(TaskAnnotation(id=second, is_overridden=True),)))
    world.report(second, TaskState.RUNNING, listens=(80,))
    for task_id in (first, third):
        stop = TaskChange(id=task_id, desired=TaskState.SHUTDOWN, leaves=(("web",), 2))
        world.do(ChangeTasks(changes=(stop,)))
    world.run()
    world.update(a_service("web", image="app:2"))
    world.finish("web")
    world.do(DeleteService(id="web"))
    world.run()
    return world.log


def deploying() -> Log:
    """A deployer and an admin write services, before and after the format is raised."""
    world = Recording()
    store = world.store
    guarded = {"swarmlet.http.hosts": "shop.test", "swarmlet.http.port": "80"}
    guarded |= {"swarmlet.http.password": "secret:shop_key", "swarmlet.http.hsts": "true"}

    def write(spec: ServiceSpec, *, by_deployer: bool) -> None:
        old = store.service(spec.name)
        command = PutService(
            service=Service(id=spec.name, spec=spec), expect=old.version if old else 0
        )
        if by_deployer:
            confined = Service(id=spec.name, spec=verdict.confine(store, spec))
            version = grants_of(store, "shop").version
            world.ok(replace(command, service=confined, author=DEPLOYER, grants_version=version))
        else:
            world.ok(replace(command, author=ADMIN))
        world.run()

    world.level = formats.V0_3
    world.nodes(current_node("m1", Role.MANAGER), current_node("w1"))
    world.ok(PutNetwork(network=a_network("ingress")), *two_stacks())
    write(shop_spec(labels=guarded, container=volume("shop_data")), by_deployer=True)
    write(shop_spec("shop_old"), by_deployer=True)
    world.ok(DeleteService(id="shop_old", author=DEPLOYER))
    world.level = FORMAT
    world.ok()
    write(shop_spec("shop_db", container=volume("shop_eu_{{.Task.Slot}}")), by_deployer=True)
    write(shop_spec("shop_eu_db", labels={STACK_LABEL: "shop_eu"}), by_deployer=False)
    on_managers = {"Placement": {"Constraints": ["node.role==manager"]}}
    write(shop_spec(labels=guarded, template=on_managers), by_deployer=False)
    world.ok(DeleteService(id="shop_db", author=DEPLOYER))
    world.run()
    return world.log


def _parts(info: inspect.Type) -> list[inspect.Type]:
    several = (*getattr(info, "types", ()), *getattr(info, "item_types", ()))
    single = (getattr(info, name, None) for name in ("item_type", "key_type", "value_type"))
    return [*several, *filter(None, single)]


def _add_structs(info: inspect.Type, structs: dict[str, type[msgspec.Struct]]) -> None:
    """Add all struct types that a type can contain to ``structs``."""
    if isinstance(info, inspect.StructType):
        if info.cls.__name__ in structs:
            return
        structs[info.cls.__name__] = info.cls
        for field in info.fields:
            _add_structs(field.type, structs)
    for inner in _parts(info):
        _add_structs(inner, structs)


def replicated_structs() -> dict[str, type[msgspec.Struct]]:
    """All structs that commands and snapshots can hold, by name."""
    structs: dict[str, type[msgspec.Struct]] = {}
    for root in (Batch, snapshot.Snapshot, Task):
        _add_structs(inspect.type_info(root), structs)
    return structs


def _type_forms(info: inspect.Type, at: str) -> Iterator[str]:
    is_struct = isinstance(info, inspect.StructType)
    at += f" {info.cls.__name__ if is_struct else type(info).__name__}"
    yield at
    if isinstance(info, inspect.EnumType):
        yield from (f"{at} {member.value}" for member in info.cls)
    for inner in _parts(info):
        yield from _type_forms(inner, at)


def forms() -> set[str]:
    """All that decides the bytes of commands and snapshots: tags, names, types and defaults."""
    lines = set()
    for name, struct in replicated_structs().items():
        info, config = inspect.type_info(struct), struct.__struct_config__
        lines.add(f"{name}: {info.tag=} {info.array_like=} {config.omit_defaults=}")
        for number, field in enumerate(info.fields):
            at = f"{name}.{number if info.array_like else field.encode_name}"
            factory = field.default_factory
            default = field.default if factory is msgspec.NODEFAULT else factory()
            lines.add(at if field.required else f"{at} = {msgspec.json.encode(default).decode()}")
            lines.update(_type_forms(field.type, at))
    return lines


if __name__ == "__main__":
    fields = {name: struct.__struct_fields__ for name, struct in replicated_structs().items()}
    logs = [publishing(), serving(), deploying(), *random_logs()]
    record = {"logs": logs, "fields": fields, "forms": sorted(forms())}
    path = Path(__file__).with_name(f"format-{FORMAT}.msgpack.gz")
    with path.open("xb") as file:  # the record of a released format never changes
        file.write(gzip.compress(msgspec.msgpack.encode(record), 9, mtime=0))
    print(path, path.stat().st_size)  # noqa: T201
