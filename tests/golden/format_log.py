"""Records logs of the current format. Run ``python -m tests.golden.format_log`` at a release.

It records random logs, and stories with what random commands do not reach.
"""

import gzip
import hashlib
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path

import msgspec
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from msgspec import inspect
from msgspec.structs import replace
from swarmlet.control.access import verdict
from swarmlet.control.recovery import beginning
from swarmlet.control.updater import with_new_spec
from swarmlet.model.cluster_backups.settings import BackupProgress, ClusterBackups
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.https.certificates import HostCertificate, IssuedCertificate
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import (
    Author,
    ContainerStatus,
    HostShutdown,
    NodeCause,
    NodeState,
    NodeStatus,
    Service,
    StartFindings,
    StoredImage,
    Task,
    TaskCause,
    TaskState,
)
from swarmlet.model.origins import Commit, Origin
from swarmlet.model.recovery import Recovery, Survivor, VolumeGap
from swarmlet.model.specs import PortConfig, Role, ServiceSpec, UpdateConfig
from swarmlet.model.stack_plans import Cleanup, Plan, PlanKind, PlanStep, StepEffect, TakenStep
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.checks import Damage, DamagedBackup, RepositoryCheck
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    BackupRecord,
    BackupSpec,
    DatabaseRecord,
    EarlierBackup,
    OperationKind,
    OperationResult,
    SourceKind,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
    VolumeSource,
)
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats, fsm, snapshot
from swarmlet.state.access import grants_of
from swarmlet.state.commands import (
    FORMAT,
    AnnotateTasks,
    AnyCommand,
    Batch,
    BeginDeployment,
    BeginPlan,
    ChangeNodes,
    ChangeTasks,
    CleanUp,
    DeleteConfig,
    DeleteDeployments,
    DeleteNetwork,
    DeleteNode,
    DeleteSecret,
    DeleteService,
    EndPlan,
    JoinLine,
    NodeChange,
    NoteBackupPassword,
    NoteClusterBackup,
    NoteExpiredBackups,
    NoteVolumeData,
    Outcome,
    PutCertificate,
    PutCluster,
    PutImage,
    PutNetwork,
    PutNode,
    PutRecovery,
    PutRepositoryCheck,
    PutService,
    ReplaceVolumeGroups,
    RequestClusterBackup,
    RequestVolumeBackups,
    ServiceWrite,
    SetClusterBackups,
    SetDeploymentState,
    SetStopped,
    TakeSteps,
    TaskAnnotation,
    TaskChange,
    decode,
    encode,
    encode_outcomes,
)
from swarmlet.state.plans import find_plan
from swarmlet.state.stacks.deployments import latest, service_versions
from swarmlet.state.store import Store

from tests.fakes.deployers import (
    DIGEST,
    current_node,
    grant,
    shop_spec,
    two_stacks,
    volume,
    withdraw_all,
)
from tests.fakes.world import START, World, a_network, a_node, a_service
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


def backing_up() -> Log:
    """The cluster saves its state, changes its place, is lost, and is recovered as a rehearsal."""
    world = Recording()
    store = world.store
    world.history_limit(1)
    world.nodes(current_node("m1", Role.MANAGER, labels={"disk": "fast"}))
    world.service(a_service("web"))
    world.service(a_service("resting"))
    world.run()
    world.ok(SetStopped(id="resting", is_stopped=True))
    settings = ClusterBackups(
        place="/backups",
        secret=b"RESTIC_PASSWORD=admin\n",
        volumes_secret=b"RESTIC_PASSWORD=nodes\n",
        cluster_repository_id="c1",
        volumes_repository_id="v1",
    )
    saved = BackupProgress(
        saved_at=world.now, backup_id="b1", images=2, contents="digest", answered=1, warning="full"
    )
    failed = replace(saved, error="no answer", failed_at=world.now, failures=2)
    for command in (
        RequestClusterBackup(number=1),  # the backups are off
        SetClusterBackups(settings=settings),
        *(RequestClusterBackup(number=number) for number in (1, 1, 2)),
        NoteClusterBackup(repository_id="c1", progress=saved),
        NoteClusterBackup(repository_id="c1", progress=failed),
        SetClusterBackups(settings=replace(settings, schedule="@hourly", keep="48,7d")),
        SetClusterBackups(settings=replace(settings, place="/new", cluster_repository_id="c2")),
        NoteClusterBackup(repository_id="c1", progress=saved),  # of the earlier place
        SetClusterBackups(settings=None),
        SetClusterBackups(settings=settings),
    ):
        world.pass_time(1)
        world.do(command)

    begun = Recovery(
        source="/copy",
        backup_id="b1",
        taken_at=saved.saved_at,
        began_at=world.now,
        cluster_id="c",
        survivors=(Survivor(id="m1", hostname="host-m1", services=("web",)),),
    )
    world.ok(*beginning.begin(store, begun, settings.reached_at("/copy", settings.secret)))
    rehearsal = replace(store.cluster, is_rehearsal=True)
    world.ok(PutCluster(cluster=rehearsal, expect=store.cluster.version))
    tried = replace(
        store.recovery,
        request_id="r1",
        has_tried_images=True,
        image_error="a blob is missing",
        gaps={"data": VolumeGap("it has no backup", "restore it by hand")},
    )
    world.ok(PutRecovery(recovery=tried))
    world.do(PutRecovery(recovery=tried))  # its version is outdated now
    world.pass_time(1)
    for is_stopped in (True, False):  # the first takes the service out of the recovery's hands
        world.ok(SetStopped(id="web", is_stopped=is_stopped))
        world.run()
    return world.log


def keeping_volumes() -> Log:
    """A volume is written without a group, gets one by default, and is saved, lost and restored."""
    world = Recording()
    store = world.store
    world.history_limit(1)
    world.nodes(current_node("n0"), current_node("n1"))

    def deploy(image: str) -> Service:
        return Service(id="db", spec=shop_spec("db", container=volume("data") | {"Image": image}))

    def write(name: str, **fields: object) -> list[Outcome]:
        old = store.volumes.get(name)
        new = replace(old or VolumeGroup(names=(name,), primary="n0"), **fields)
        expect = {name: old.version} if old else {}
        return world.do(ReplaceVolumeGroups(expect=expect, groups=(new,), event="it has changed"))

    world.service(deploy("app:1"))
    world.run()
    world.ok(NoteVolumeData(name="data", found_on=("n1",)))
    world.ok(NoteVolumeData(name="data", gone_from=("n1",)))
    moving = replace(store.cluster, volume_policy="move")
    world.ok(PutCluster(cluster=moving, expect=store.cluster.version))
    write("data", owners=(("db", 1),), by_default=True, new_since={"data": world.now})
    world.update(deploy("app:2"))
    world.finish("db")

    place = "/backups/volumes"
    saved = OperationResult(
        kind=OperationKind.BACKUP, target="n0", at=world.now, message="saved", data_at=world.now
    )
    earlier = EarlierBackup(
        name="data", repository=place, backup_id="b0", data_at=START, was_removed=True
    )
    record = BackupRecord(repository=place, repository_id="v1", backup_id="b1", data_at=world.now)
    write("data", backups=(record,), results=(saved,), earlier_backup=earlier, apart=("web",))
    write("data", refusal=replace(saved, message="no room", request_id="r1", failures=1))
    world.node_state("n0", NodeState.DOWN)
    world.run()
    sources = (
        VolumeSource(kind=SourceKind.VOLUME, node_id="n1", data_at=START, size=1 << 20),
        VolumeSource(kind=SourceKind.COPY, node_id="n1", lacks="logs"),
        VolumeSource(kind=SourceKind.BACKUP, repository=place, backup_id="b1", is_unreadable=True),
    )
    write("data", found=sources, lost_at=world.now)

    # Each kind of operation meets each other one at the same repository.
    backup = BackupSpec(repository=place, secret_id=CLUSTER_KEY, discards=True)
    kinds = (OperationKind.RESTORE, OperationKind.VERIFY, OperationKind.BACKUP)
    for pair in product(kinds, repeat=2):
        for name, kind in zip(("data", "logs"), pair, strict=True):
            operation = VolumeOperation(kind=kind, target="n1", names=(name,), backup=backup)
            write(name, operation=operation)
        for name in ("data", "logs"):
            write(name, operation=None)
    write("data", primary="n1", found=(), lost_at=Instant(0))
    world.run()
    return world.log


def failing() -> Log:
    """Statuses have causes, a replica stands by, and a deployment fails after its success."""
    world = Recording()
    store = world.store
    world.nodes(a_node("n0"), a_node("n1"))
    rolls_back = UpdateConfig(parallelism=1, failure_action="rollback")
    world.service(a_service("web", replicas=2, update=rolls_back))
    world.service(a_service("huge", replicas=1, cpus=100))
    world.run()
    first, second = (task.id for task in world.wanted())
    findings = StartFindings(other_writer="box", unapplied="a limit")
    world.report(first, TaskState.RUNNING, listens=(80, 5432), findings=findings)
    world.report(second, TaskState.RUNNING, listens=(80,), stands_by=True)
    world.report(second, TaskState.RUNNING, listens=(80, 5432))
    world.report(first, TaskState.FAILED, cause=TaskCause.UNHEALTHY, stopped_by_hand=True)
    world.pass_time(20)
    world.run()
    world.fates["app:2"] = TaskState.FAILED
    new = a_service("web", replicas=2, image="app:2", update=rolls_back)
    updating = with_new_spec(world.found(), new.spec, store, world.now)
    world.ok(PutService(service=updating, expect=world.found().version, author=ADMIN))
    world.finish("web")
    away = NodeStatus(
        state=NodeState.DOWN, shutdown=HostShutdown.REBOOT, cause=NodeCause.SHUT_DOWN, awaited=True
    )
    world.ok(ChangeNodes(changes=(NodeChange(id="n1", status=away),)))
    world.run()

    world.ok(BeginDeployment(stack="shop", deployment=Deployment(id="d1")))
    world.ok(SetDeploymentState(stack="shop", id="d1", state=DeploymentState.SUCCEEDED))
    version = store.deployments["shop"][-1].version
    world.ok(BeginDeployment(stack="shop", deployment=Deployment(id="d2")))
    failure = SetDeploymentState(
        stack="shop",
        id="d1",
        state=DeploymentState.FAILED,
        failed_service="shop_web",
        plain_message="a task has failed",
    )
    world.do(failure)  # as a client reports it, without a version
    world.ok(replace(failure, expect=version))
    return world.log


def sharing() -> Log:
    """Routes, ports, grants and images get what format 9 has added, when it is raised."""
    world = Recording()
    store = world.store
    route = {"swarmlet.http.hosts": "shop.test", "swarmlet.http.port": "80"}
    route |= {"swarmlet.http.redirect-paths": "/old=/new", "swarmlet.http.error-page": "Später"}
    world.level = formats.V0_4
    world.nodes(current_node("m1", Role.MANAGER), current_node("w1"))
    world.ok(PutNetwork(network=a_network("ingress")), *two_stacks())
    world.service(Service(id="shop_web", spec=shop_spec(labels=route)))
    world.level = FORMAT
    world.ok()
    ports = tuple(PortConfig(target_port=port, published_port=port) for port in (8080, 8081))
    private = {"swarmlet.publish.address": "8081=127.0.0.1"}
    world.service(a_service("admin", replicas=1, ports=ports, labels=private))
    world.do(PutService(service=a_service("rival", ports=ports), expect=0))
    world.run()
    for stack in ("pr-*", "pr-1"):
        world.ok(grant(store, "--host preview.test", stack))
    world.ok(withdraw_all(store, "pr-1"))
    image = StoredImage(id=f"app@{DIGEST}", blobs={DIGEST: 1}, tags=("1",), architectures=("arm",))
    for stacks in (("shop",), ("blog",), ("shop",), ()):
        world.ok(PutImage(image=replace(image, open_to=stacks, built_for=stacks)))
    copy = IssuedCertificate(source="internal", key="k", chain="c", is_copy=True)
    world.ok(PutCertificate(host="shop.test", certificate=HostCertificate(served=copy), expect=0))
    return world.log


def planning() -> Log:
    """Plans wait, deploy, replace each other, fail, and remove their stack."""
    world = Recording()
    store = world.store
    world.nodes(current_node("n0"))
    world.ok(*two_stacks())
    origins = {"shop_web": Origin(files=("compose.yml",), commit=Commit(id="a" * 40, time=1))}

    def spec_of(name: str, image: str) -> ServiceSpec:
        networks = {"Networks": [{"Target": "id-shop_net"}]}
        return shop_spec(name, container={"Image": image}, template=networks)

    def write(name: str, image: str, **fields: object) -> PutService:
        old = store.service(name)
        service = Service(id=name, spec=spec_of(name, image))
        return PutService(service=service, expect=old.version if old else 0, author=ADMIN, **fields)

    def begin(ident: str, kind: PlanKind, image: str = "", **fields: object) -> None:
        names = ("shop_web", "shop_job") if image else ()
        specs = {name: msgspec.msgpack.encode(spec_of(name, image)) for name in names}
        steps = tuple(PlanStep(service=name, writes=True, spec=specs[name]) for name in names)
        cleanup = Cleanup(is_whole=True) if kind is PlanKind.REMOVAL else None
        author = Author(client="ci", person="Ann")
        last = latest(store, "shop")
        command = BeginPlan(
            stack="shop",
            plan=Plan(id=ident, kind=kind, steps=steps, cleanup=cleanup, author=author),
            deployment=Deployment(id=ident, services=names) if image else None,
            after_deployment=last.id if last else "",
            seen=service_versions(store, "shop"),
            service_origins=origins,
        )
        world.pass_time(60)
        world.do(replace(command, **fields))

    def take(ident: str, name: str, *writes: ServiceWrite) -> None:
        taken = (TakenStep(name, StepEffect.UPDATED),)
        expect = len(find_plan(store, "shop", ident).taken)
        world.ok(TakeSteps(stack="shop", id=ident, expect=expect, taken=taken, writes=writes))
        world.run()

    succeeds = partial(EndPlan, stack="shop", version_state=DeploymentState.SUCCEEDED)
    begin("d1", PlanKind.DEPLOYMENT, "app:1")
    world.do(DeleteNetwork(id="id-shop_net"))  # only the plan needs it so far
    world.ok(JoinLine(stack="shop", plan=Plan(id="d2", kind=PlanKind.DEPLOYMENT)))
    begin("d2", PlanKind.DEPLOYMENT, "app:2")  # it is not its turn
    world.do(BeginDeployment(stack="shop", deployment=Deployment(id="older", author=ADMIN)))
    for name in ("shop_web", "shop_job"):
        take("d1", name, write(name, "app:1", deployment="d1"))
    world.ok(succeeds(id="d1", unused_files=(DeleteConfig(id="id-shop_conf"),)))

    begin("d2", PlanKind.DEPLOYMENT, "app:2", seen={})  # computed from another state
    begin("d2", PlanKind.DEPLOYMENT, "app:2")
    world.ok(write("shop_web", "app:by-hand"))  # which the plan will replace
    hold = SetStopped(id="shop_web", is_stopped=True, for_job=True)
    take("d2", "shop_job", hold, write("shop_job", "app:2", deployment="d2"))
    release = replace(hold, is_stopped=False)
    take("d2", "shop_web", write("shop_web", "app:2", deployment="d2"), release)
    world.ok(succeeds(id="d2", is_unproven=True))

    begin("d3", PlanKind.DEPLOYMENT, "app:3")
    take("d3", "shop_web", write("shop_web", "app:3", deployment="d3"))
    begin("stop", PlanKind.STOP, replaced=("d3",))
    take("stop", "shop_web", SetStopped(id="shop_web", is_stopped=True), release)
    world.ok(EndPlan(stack="shop", id="stop"))
    for number in range(22):  # the half-done d3 outlasts them
        begin(f"restart-{number}", PlanKind.RESTART)
        world.ok(EndPlan(stack="shop", id=f"restart-{number}"))
    begin("d4", PlanKind.DEPLOYMENT, "app:4")
    take("d4", "shop_job", PutService(service=Service(id="twin", spec=shop_spec()), expect=0))

    begin("d5", PlanKind.DEPLOYMENT, "app:5")
    rollback = Deployment(id="back", returns_to=1, author=ADMIN, services=("shop_web",))
    world.ok(BeginDeployment(stack="shop", deployment=rollback))
    world.do(write("shop_web", "app:5", deployment="d5"))  # too late
    world.ok(write("shop_web", "app:1", deployment="back"))
    world.ok(write("shop_job", "app:by-hand"))  # the rollback goes on
    for state in (DeploymentState.SUCCEEDED, DeploymentState.FAILED):
        world.do(SetDeploymentState(stack="shop", id="back", state=state))

    for ident in ("first", "second"):  # of older commands, which write by themselves
        version = Deployment(id=ident, services=("shop_web",))
        world.ok(BeginDeployment(stack="shop", deployment=version))
    world.do(*(write(name, "app:7", deployment="first") for name in ("shop_web", "shop_job")))

    begin("d6", PlanKind.DEPLOYMENT, "app:6")
    begin("removal", PlanKind.REMOVAL, replaced=("d6",))
    clean = partial(CleanUp, stack="shop", id="removal")
    world.do(clean(generation=1), clean(leftover=DeleteSecret(id="id-shop_key")))  # services remain
    for name in ("shop_web", "shop_job"):
        take("removal", name, DeleteService(id=name))
    world.ok(clean(leftover=DeleteSecret(id="id-shop_key"), cleaned="secret shop_key"))
    world.ok(clean(begun_volume="shop_data"), clean(leftover=DeleteDeployments(stack="shop")))
    world.ok(EndPlan(stack="shop", id="removal"))
    world.jump(3601)
    for number in range(21):  # one too many, and the plans of shop are forgotten
        world.do(JoinLine(stack="blog", plan=Plan(id=str(number), kind=PlanKind.START)))
    return world.log


def checking() -> Log:
    """A database's repository is checked, damaged, moved and replaced. Then its node is removed."""
    world = Recording()
    store = world.store
    world.ok(PutNode(node=current_node("n0"), expect=0, avoid=("100.64.0.0/28",)))
    settings = ClusterBackups(place="/old", cluster_repository_id="c1", volumes_repository_id="v1")
    repository = settings.volumes_repository
    world.ok(SetClusterBackups(settings=settings), NoteBackupPassword(place="/old", is_unseen=True))
    labels = {"swarmlet.volumes.database": "postgres"}
    world.service(Service(id="db", spec=shop_spec("db", labels=labels, container=volume("data"))))
    world.run()
    record = BackupRecord(
        repository=repository,
        repository_id="v1",
        backup_id="b2",
        data_at=world.now,
        names=("data",),
        kept=("b1", "b2"),
        rank=world.now,
    )
    copy = VolumeCopy(node_id="n1", names=("data",), snapshot=1, data_at=world.now)
    group = VolumeGroup(
        names=("data",),
        primary="n0",
        owners=(("db", 1),),
        backups=(record,),
        database=DatabaseRecord(series="s1", service_id="db", path="data", log_error="no answer"),
        copies=(replace(copy, term=1, is_complete=True, may_take_over=True),),
    )
    old = store.volumes.get("data")
    world.ok(ReplaceVolumeGroups(expect={"data": old.version} if old else {}, groups=(group,)))
    damage = Damage(reason="a file is lost", backups=(DamagedBackup(id="b2", names=("data",)),))
    check = RepositoryCheck(
        repository=repository, repository_id="v1", damage=damage, given_up=("b0",)
    )
    for command in (
        RequestVolumeBackups(),
        NoteExpiredBackups(repository=repository, ids=("b1",)),
        *[PutRepositoryCheck(check=check, heals=("data",))] * 2,
        SetClusterBackups(settings=replace(settings, place="/copy")),
        SetClusterBackups(settings=replace(settings, place="/copy", volumes_repository_id="v2")),
        SetClusterBackups(settings=replace(settings, place="/copy", is_keep_set=True)),
        SetClusterBackups(settings=None),
        SetClusterBackups(settings=settings),
    ):
        world.pass_time(1)
        world.do(command)

    [task] = world.wanted("db")
    world.report(task.id, TaskState.RUNNING, container=ContainerStatus(container_id="c", pid=2))
    world.report(task.id, TaskState.RUNNING, container=ContainerStatus(container_id="c", pid=3))
    world.ok(DeleteService(id="db"))
    world.run()
    world.ok(RequestVolumeBackups())
    world.nodes(current_node("n1"))
    for ident in ("n0", "n1"):
        world.jump(3601)
        world.ok(DeleteNode(id=ident, expect=store.node(ident).version))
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
    stories = (publishing, serving, deploying, backing_up, keeping_volumes, failing, sharing)
    stories += (planning, checking)
    logs = [*(story() for story in stories), *random_logs()]
    record = {"logs": logs, "fields": fields, "forms": sorted(forms())}
    path = Path(__file__).with_name(f"format-{FORMAT}.msgpack.gz")
    with path.open("xb") as file:  # the record of a released format never changes
        file.write(gzip.compress(msgspec.msgpack.encode(record), 9, mtime=0))
    print(path, path.stat().st_size)  # noqa: T201
