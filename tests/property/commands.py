"""Hypothesis strategies for all replicated commands, on few ids so that commands interact."""

from typing import TypeVar

import msgspec
from hypothesis import strategies as st
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.cluster_backups.settings import BackupProgress, ClusterBackups
from swarmlet.model.encryption import Encryption
from swarmlet.model.encryption_changes import EncryptionChange
from swarmlet.model.forwarding import Attachment
from swarmlet.model.https.certificates import CertificateIssuers, HostCertificate
from swarmlet.model.lineage import Epoch
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.notifications.records import (
    NotificationReceiver,
    ReceiverForm,
    ReportedProblem,
    Silence,
    SilenceScope,
)
from swarmlet.model.objects import (
    THE_CLUSTER,
    ApiClient,
    AttachedContainer,
    Author,
    Cluster,
    ContainerReport,
    Eviction,
    EvictionState,
    JoinTokens,
    NodeState,
    NodeStatus,
    OneOff,
    RootCa,
    ScalingStatus,
    StoredImage,
    TaskCause,
    TaskState,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.origins import Origin
from swarmlet.model.outcomes import OutcomeState, VersionOutcome
from swarmlet.model.pressure import Supply
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.recovery import Recovery
from swarmlet.model.return_points import DataReturn, PointState, ReturnPhase, ReturnPoint
from swarmlet.model.schedules.runs import JobRun, RunState, ScheduleCursor
from swarmlet.model.specs import (
    Availability,
    ClusterSpec,
    OrchestrationConfig,
    Placement,
    PortConfig,
    Resources,
    RestartPolicy,
    Role,
    UpdateConfig,
)
from swarmlet.model.stack_plans import (
    Cleanup,
    Plan,
    PlanKind,
    PlanPart,
    PlanState,
    PlanStep,
    StepEffect,
    TakenStep,
)
from swarmlet.model.stack_rehearsals import Rehearsal, RehearsalPhase
from swarmlet.model.stacks import Deployment
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.checks import Damage, DamagedBackup, RepositoryCheck
from swarmlet.model.volumes.records import BackupRecord, VolumeGroup
from swarmlet.model.web import WebSession
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import (
    AddPlanPart,
    AddReceiver,
    AdvanceReturn,
    AnnotateTasks,
    AnyCommand,
    AttachContainer,
    BeginDeployment,
    BeginEpoch,
    BeginPlan,
    ChangeImages,
    ChangeNodes,
    ChangeTasks,
    CleanUp,
    CreateTasks,
    DeleteConfig,
    DeleteDeployments,
    DeleteImages,
    DeleteNetwork,
    DeleteNode,
    DeleteReceiver,
    DeleteSecret,
    DeleteService,
    DeleteTasks,
    DeleteWebSessions,
    DetachContainers,
    EndPlan,
    ImageChange,
    JoinLine,
    NewTask,
    NodeChange,
    NoteBackupPassword,
    NoteClusterBackup,
    NoteExpiredBackups,
    NoteVolumeData,
    PutCertificate,
    PutCertificateIssuers,
    PutCluster,
    PutConfig,
    PutEncryptionChange,
    PutGrants,
    PutImage,
    PutNetwork,
    PutNode,
    PutOutcome,
    PutRecovery,
    PutRehearsal,
    PutRepositoryCheck,
    PutReturnPoint,
    PutSecret,
    PutService,
    PutSilence,
    PutWebSession,
    RecordDelivery,
    ReplaceVolumeGroups,
    ReportContainers,
    ReportProblems,
    ReportTasks,
    RequestClusterBackup,
    RequestVolumeBackups,
    ScaleService,
    SetClusterBackups,
    SetDeploymentState,
    SetStopped,
    SetUpdateStatus,
    TakeSteps,
    TaskAnnotation,
    TaskChange,
    TaskReport,
    UpdateSchedule,
)
from swarmlet.state.repositories import check_of
from swarmlet.state.store import Store

from tests.fakes.world import (
    START,
    a_config,
    a_job,
    a_network,
    a_node,
    a_secret,
    a_service,
    counted,
    named,
)

_T = TypeVar("_T")

#: A placeholder for ``expect``: the object's version at apply time (see :func:`resolved`).
CURRENT = -1

node_ids = st.sampled_from(["n0", "n1", "n2"])
service_ids = st.sampled_from(["s0", "s1", "s2"])
task_ids = st.sampled_from([f"t{i}" for i in range(8)])
expects = st.sampled_from([CURRENT, CURRENT, CURRENT, 0, 1, 5])
instants = st.integers(0, 300).map(lambda seconds: Instant(START + seconds * SECOND))
states = st.sampled_from(TaskState)
#: The desired states that an agent may receive for a task.
DESIRED = (TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN, TaskState.REMOVE)
desired = st.sampled_from([None, *DESIRED])
statuses = st.builds(
    TaskStatus,
    state=states,
    at=instants,
    message=st.sampled_from(["", "m"]),
    err=st.just(""),
    cause=st.none() | st.sampled_from(TaskCause),
    no_anonymous_volumes=st.booleans(),
    was_resumed=st.booleans(),
    killed_after=st.none() | st.integers(0, 60),
    ended_for=st.none() | st.sampled_from(Supply),
)
labels = st.dictionaries(st.sampled_from(["zone", "disk"]), st.sampled_from(["a", "b"]))

service_labels = st.dictionaries(
    st.sampled_from(["zone", "swarmlet.shm-size", STACK_LABEL]), st.sampled_from(["1g", "2g"])
)

placements = st.builds(
    Placement,
    constraints=st.sampled_from(
        [(), ("node.labels.zone == a",), ("node.role != manager", "node.labels.disk == b")]
    ),
    max_replicas=st.sampled_from([0, 0, 1, 2]),
)
restarts = st.builds(
    RestartPolicy,
    condition=st.sampled_from(["", "any", "on-failure", "none"]),
    delay=st.sampled_from([None, 0, 5 * SECOND]),
    max_attempts=st.sampled_from([0, 1, 3]),
    window=st.sampled_from([None, 60 * SECOND]),
)
_HOST_PORT = PortConfig(target_port=80, published_port=8080, publish_mode="host", protocol="tcp")
host_ports = st.sampled_from([(), (_HOST_PORT,)])
ports = st.sampled_from(
    [
        (),
        (),
        (_HOST_PORT,),
        (PortConfig(target_port=80, published_port=8080),),
        (PortConfig(target_port=80), PortConfig(target_port=81, protocol="udp")),
    ]
)
#: Networks so small that they are full now and then.
networks = st.sampled_from(
    [
        a_network("a", subnet="10.9.0.0/29", attachable=True),
        a_network("b", subnet="10.9.1.0/24", ip_range="10.9.1.64/30", attachable=True),
        a_network("c", subnet="10.9.0.0/28"),
        a_network("d"),
        a_network("ingress"),
    ]
)
network_names = st.sampled_from(["a", "b", "id-b", "c", "d"])
file_names = st.sampled_from(["a", "b"])
file_data = st.sampled_from([b"one", b"two"])
secrets = st.builds(
    lambda secret, labels: msgspec.structs.replace(
        secret, spec=msgspec.structs.replace(secret.spec, labels=labels)
    ),
    st.builds(a_secret, file_names, data=file_data),
    labels,
)
configs = st.builds(a_config, file_names, data=file_data)
used_files = st.sampled_from([(), (), (), ("a",), ("b", "a")])
nodes = st.builds(
    a_node,
    node_ids,
    state=st.sampled_from(NodeState),
    availability=st.sampled_from(Availability),
    role=st.sampled_from(Role),
    labels=labels,
    cpus=st.sampled_from([1, 2, 8]),
    generic=st.sampled_from([(), (*named("gpu", "a", "b"), *counted("ssd", 3)), named("gpu", "b")]),
)
update_configs = st.builds(
    UpdateConfig,
    parallelism=st.sampled_from([0, 1, 2]),
    delay=st.sampled_from([0, 30 * SECOND]),
    failure_action=st.sampled_from(["", "continue", "rollback"]),
    order=st.sampled_from(["", "start-first"]),
)
services = st.builds(
    a_service,
    service_ids,
    replicas=st.sampled_from([None, 0, 1, 2, 3, 5]),
    image=st.sampled_from(["a", "b"]),
    restart=st.none() | restarts,
    placement=st.none() | placements,
    cpus=st.sampled_from([0, 0.5, 2]),
    ports=ports,
    labels=service_labels,
    networks=st.lists(network_names, max_size=2, unique=True).map(tuple),
    endpoint=st.sampled_from(["", "", "dnsrr"]),
    update=st.none() | update_configs,
    secrets=used_files,
    configs=used_files,
    generic=st.sampled_from(
        [(), (), counted("gpu", 1), named("gpu", "b"), (*counted("gpu", 2), *counted("ssd", 2))]
    ),
)
jobs = st.builds(
    a_job,
    service_ids,
    total=st.sampled_from([None, 0, 1, 3]),
    at_a_time=st.sampled_from([0, 1, 2]),
    image=st.sampled_from(["a", "b"]),
    restart=st.none() | restarts,
    placement=st.none() | placements,
    labels=labels,
)
update_statuses = st.builds(UpdateStatus, state=st.sampled_from(UpdateState), started_at=instants)
api_clients = st.builds(
    ApiClient,
    name=st.sampled_from(["ci", "laptop"]),
    serial=st.just("f" * 40),
    created_at=instants,
    expires_at=instants,
    roots=st.sampled_from([(), ("a",), ("a", "b")]),
)
clusters = st.builds(
    Cluster,
    id=st.just("cluster"),
    spec=st.builds(
        ClusterSpec,
        name=st.just("default"),
        orchestration=st.none()
        | st.builds(OrchestrationConfig, task_history_retention_limit=st.sampled_from([0, 1, 5])),
    ),
    root_ca=st.just(RootCa(cert="c", key="k")),
    tokens=st.just(JoinTokens(worker="w", manager="m")),
    api_clients=st.lists(api_clients, max_size=2).map(tuple),
    subnet_size=st.sampled_from([24, 29]),
)
updating = st.builds(
    lambda service, status, image: msgspec.structs.replace(
        service,
        update_status=status,
        previous_spec=image
        and a_service(service.id, replicas=service.spec.replicas, image=image).spec,
    ),
    services | jobs,
    st.none() | update_statuses,
    st.sampled_from([None, "a", "c"]),
)
new_tasks = st.builds(
    NewTask,
    id=task_ids,
    slot=st.sampled_from([0, 1, 2, 3]),
    node_id=st.just("") | node_ids,
    desired=st.sampled_from([TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN]),
    not_before=st.just(Instant(0)) | instants,
)
task_changes = st.builds(
    TaskChange,
    id=task_ids,
    desired=desired,
    node_id=st.none() | node_ids,
    status=st.none() | statuses,
    late_at=st.none() | instants,
)
task_annotations = st.builds(
    TaskAnnotation,
    id=task_ids,
    eviction=st.none()
    | st.builds(
        Eviction, state=st.sampled_from(EvictionState), target=node_ids, successor=task_ids
    ),
    nominated_node=st.none() | node_ids,
    usage=st.none() | st.builds(Resources, memory_bytes=st.sampled_from([0, 1 << 30])),
)
node_changes = st.builds(
    NodeChange,
    id=node_ids,
    status=st.none() | st.builds(NodeStatus, state=st.sampled_from(NodeState)),
    role=st.none() | st.sampled_from(Role),
    manager_addr=st.none() | st.just("10.0.0.1:2377"),
)
places = st.builds(
    Attachment,
    network_id=st.sampled_from(["id-a", "id-a", "id-b", "id-c", "id-none"]),
    address=st.sampled_from(["", "", "", "10.9.0.3", "10.9.1.65", "10.9.1.9", "10.9.1.1", "x"]),
    aliases=st.sampled_from([(), ("db",)]),
)
#: Identifiers of their own, and one that a task may have.
container_ids = st.sampled_from(["c0", "c1", "c2", "t0"])
containers = st.builds(
    AttachedContainer,
    id=container_ids,
    node_id=node_ids,
    name=st.sampled_from(["box", "app"]),
    attachments=st.lists(places, min_size=1, max_size=3).map(tuple),
    one_off=st.none() | st.builds(OneOff, service_id=service_ids, volumes=st.just(("data",))),
)
container_reports = st.builds(
    ContainerReport,
    id=container_ids,
    container_id=st.just("abc"),
    name=st.sampled_from(["box", "new"]),
    running=st.booleans(),
)


def _some(items: st.SearchStrategy[_T]) -> st.SearchStrategy[tuple[_T, ...]]:
    return st.lists(items, max_size=3).map(tuple)


_put_services = st.builds(
    PutService,
    service=updating,
    is_stopped=st.booleans(),
    expect=expects,
    author=st.sampled_from([None, THE_CLUSTER, Author(user="ann", node_id="n1")]),
    deployment=st.sampled_from(["", "", "d0"]),
    grants_version=st.sampled_from([None, None, None, 0]),
)
#: The values of ``service_labels`` are also the names of stacks.
_stacks = st.sampled_from(["1g", "2g"])
_deployment_ids = st.sampled_from(["d0", "d1"])
_plans = st.builds(
    Plan,
    id=_deployment_ids,
    kind=st.sampled_from(PlanKind),
    steps=st.just((PlanStep(service="a"),)),
    cleanup=st.sampled_from([None, Cleanup(), Cleanup(is_whole=True)]),
)
_image_ids = st.sampled_from(["app@sha256:1", "app@sha256:2", "db@sha256:1"])
_tags = st.sampled_from(["1", "latest"])
_images = st.builds(
    StoredImage,
    id=_image_ids,
    blobs=st.just({}),
    tags=_some(_tags),
    holders=_some(node_ids),
    cached=st.booleans(),
)
_image_changes = st.builds(
    ImageChange, id=_image_ids, add_holders=_some(node_ids), remove_tag=_tags
)
_put_nodes = st.builds(PutNode, node=nodes, expect=expects)
_create_tasks = st.builds(
    CreateTasks,
    service_id=service_ids,
    spec_version=st.sampled_from([CURRENT, CURRENT, 1]),
    tasks=_some(new_tasks),
)
_change_tasks = st.builds(ChangeTasks, changes=_some(task_changes))
_report_tasks = st.builds(
    ReportTasks, node_id=node_ids, reports=_some(st.builds(TaskReport, task_ids, statuses))
)
_backup_ids = st.sampled_from(["0a", "0b"])
_repositories = st.sampled_from(["/b/cluster", "/b/volumes"])
_volume_groups = st.builds(
    VolumeGroup,
    names=_some(st.sampled_from("ab")),
    primary=node_ids,
    backups=_some(
        st.builds(
            BackupRecord,
            repository=_repositories,
            repository_id=st.sampled_from("ab"),
            names=_some(st.sampled_from("ab")),
            kept=_some(_backup_ids),
        )
    ),
    owed_since=st.integers(0, 2),
    failed_id=st.just("") | _backup_ids,
)
_repository_checks = st.builds(
    RepositoryCheck,
    repository=_repositories,
    repository_id=st.sampled_from("ab"),
    version=expects,
    requested=st.integers(0, 2),
    damage=st.none()
    | st.builds(
        Damage, reason=st.just("lost"), backups=_some(st.builds(DamagedBackup, id=_backup_ids))
    ),
    given_up=_some(_backup_ids),
)

#: Any command. Commands that create objects are more likely.
_NODE_DOWN = ClusterProblem(id="node-down/n", kind=ProblemKind.NODE_DOWN, object="n", reason="")
reported_problems = st.sampled_from([(), (ReportedProblem(problem=_NODE_DOWN),)])

commands: st.SearchStrategy[AnyCommand] = st.one_of(
    _put_services,
    _put_services,
    _put_nodes,
    _put_nodes,
    _create_tasks,
    _create_tasks,
    _change_tasks,
    st.builds(AnnotateTasks, annotations=_some(task_annotations)),
    _change_tasks,
    _report_tasks,
    st.builds(PutCluster, cluster=clusters, expect=expects),
    st.builds(BeginEpoch, epoch=st.builds(Epoch, st.sampled_from("ef"), st.integers(0, 12))),
    st.builds(ChangeNodes, changes=_some(node_changes)),
    st.builds(DeleteNode, id=node_ids, expect=expects),
    st.builds(SetUpdateStatus, id=service_ids, expect=expects, update_status=update_statuses),
    st.builds(
        ScaleService,
        id=service_ids,
        expect=expects,
        replicas=st.integers(0, 3),
        status=st.just(ScalingStatus(message="busy")),
    ),
    st.builds(DeleteService, id=service_ids, author=st.sampled_from([None, Author(user="ann")])),
    st.builds(
        BeginDeployment,
        stack=_stacks,
        deployment=st.builds(Deployment, id=_deployment_ids, atomic=st.booleans()),
    ),
    st.builds(SetDeploymentState, stack=_stacks, id=_deployment_ids),
    st.builds(DeleteDeployments, stack=_stacks),
    st.builds(
        PutWebSession,
        id=st.sampled_from("ab"),
        session=st.sampled_from(
            [
                WebSession(
                    name="ann",
                    role=ClientRole.VIEWER,
                    created_at=0,
                    expires_at=end,
                    code_digest=code,
                )
                for end in (0, 2**62)
                for code in ("", "c")
            ]
        ),
    ),
    st.builds(DeleteWebSessions, ids=st.tuples(st.sampled_from("ab"))),
    st.builds(
        PutGrants, stack=_stacks, values=st.sampled_from([{}, {"cpus": ("2",)}]), expect=expects
    ),
    st.builds(
        PutCertificate,
        host=st.just("shop.test"),
        certificate=st.sampled_from([None, HostCertificate(source="internal")]),
        expect=expects,
        service_ids=st.tuples(service_ids),
        event=st.sampled_from(["", "issued"]),
    ),
    st.builds(
        PutCertificateIssuers,
        issuers=st.just(
            CertificateIssuers(root=RootCa(cert="c", key="k"), account_key="a", thumbprint="t")
        ),
        expect=expects,
    ),
    st.one_of(
        st.builds(
            AddReceiver,
            receiver=st.sampled_from(
                [NotificationReceiver(name=n, url=n, form=ReceiverForm.JSON) for n in "ab"]
            ),
        ),
        st.builds(
            SetClusterBackups,
            settings=st.sampled_from(
                [None, *(ClusterBackups(place="/b", cluster_repository_id=i) for i in "ab")]
            ),
        ),
        st.builds(
            PutRecovery,
            recovery=st.builds(
                Recovery, version=expects, source=st.just("/b"), taken_at=expects, began_at=expects
            ),
        ),
        st.builds(RequestClusterBackup, number=st.integers(0, 2)),
        st.builds(
            NoteClusterBackup,
            repository_id=st.sampled_from("ab"),
            progress=st.builds(BackupProgress, answered=expects, kept=_some(_backup_ids)),
        ),
        st.builds(
            PutReturnPoint,
            point=st.builds(
                ReturnPoint,
                id=_deployment_ids,
                stack=_stacks,
                version=expects,
                state=st.sampled_from(PointState),
            ),
        ),
        st.builds(
            AdvanceReturn,
            stack=_stacks,
            id=_deployment_ids,
            expect=expects,
            data=st.builds(
                DataReturn,
                point=_deployment_ids,
                volumes=st.just(()),
                phase=st.sampled_from(ReturnPhase),
            ),
        ),
        st.builds(
            PutRehearsal,
            rehearsal=st.builds(
                Rehearsal,
                id=_deployment_ids,
                stack=_stacks,
                version=expects,
                phase=st.sampled_from(RehearsalPhase),
            ),
        ),
        st.builds(JoinLine, stack=_stacks, plan=_plans),
        st.builds(
            AddPlanPart,
            stack=_stacks,
            id=_deployment_ids,
            position=st.integers(0, 1),
            part=st.just(PlanPart((PlanStep(service="b"),))),
        ),
        st.builds(
            BeginPlan,
            stack=_stacks,
            plan=_plans,
            replaced=_some(_deployment_ids),
            part_count=st.integers(0, 1),
            service_origins=st.sampled_from([{}, {"a": Origin(files=("compose.yml",))}]),
        ),
        st.builds(
            TakeSteps,
            stack=_stacks,
            id=_deployment_ids,
            expect=st.integers(0, 1),
            taken=st.just((TakenStep("a", StepEffect.STOPPED),)),
            writes=_some(st.builds(SetStopped, id=service_ids, for_job=st.booleans())),
        ),
        st.builds(EndPlan, stack=_stacks, id=_deployment_ids, expect=st.sampled_from(PlanState)),
        st.just(RequestVolumeBackups()),
        st.builds(NoteBackupPassword, place=_repositories, is_unseen=st.booleans()),
        st.builds(
            CleanUp,
            stack=_stacks,
            id=_deployment_ids,
            leftover=st.none() | st.builds(DeleteDeployments, stack=_stacks),
            begun_volume=st.sampled_from(["", "a"]),
            generation=st.sampled_from([None, 0]),
        ),
        st.builds(
            PutEncryptionChange,
            change=st.sampled_from(
                [EncryptionChange(goal=Encryption.ON, stage=s) for s in Encryption]
            ),
            expect=st.none(),
            expect_stage=st.sampled_from([Encryption.OFF, Encryption.SEND]),
        ),
        st.builds(NoteExpiredBackups, repository=_repositories, ids=_some(_backup_ids)),
        st.builds(PutRepositoryCheck, check=_repository_checks, heals=_some(st.sampled_from("ab"))),
        st.builds(DeleteReceiver, name=st.sampled_from("ab")),
        st.builds(
            PutSilence,
            silence=st.sampled_from(
                [Silence(scope=SilenceScope.CLUSTER, until=t) for t in (0, 2**62)]
            ),
        ),
        st.builds(ReportProblems, reported=reported_problems, forgotten=reported_problems),
        st.builds(
            RecordDelivery,
            name=st.sampled_from("ab"),
            expect=expects,
            delivered=expects,
            error=st.sampled_from(["", "HTTP 500"]),
        ),
    ),
    st.builds(PutNetwork, network=networks),
    st.builds(PutNetwork, network=networks),
    st.builds(DeleteNetwork, id=networks.map(lambda network: network.id)),
    st.builds(PutSecret, secret=secrets, expect=expects),
    st.builds(PutSecret, secret=secrets, expect=expects),
    st.builds(DeleteSecret, id=secrets.map(lambda secret: secret.id)),
    st.builds(PutConfig, config=configs, expect=expects),
    st.builds(DeleteConfig, id=configs.map(lambda config: config.id)),
    st.builds(
        ReplaceVolumeGroups,
        expect=st.dictionaries(st.sampled_from("ab"), expects, max_size=1),
        groups=_some(_volume_groups),
    ),
    st.builds(
        NoteVolumeData,
        name=st.sampled_from("ab"),
        found_on=_some(node_ids),
        gone_from=_some(node_ids),
    ),
    st.builds(SetStopped, id=service_ids, is_stopped=st.booleans()),
    st.builds(
        PutOutcome,
        service_id=service_ids,
        outcome=st.builds(
            VersionOutcome,
            version=expects,
            spec_version=expects,
            state=st.sampled_from(OutcomeState),
        ),
    ),
    st.builds(PutImage, image=_images),
    st.builds(ChangeImages, changes=_some(_image_changes)),
    st.builds(DeleteImages, ids=_some(_image_ids), decided_at=st.integers(0, 12)),
    st.builds(
        UpdateSchedule,
        service_id=service_ids,
        expect=expects,
        cursor=st.none() | st.builds(ScheduleCursor, handled_until=instants),
        runs=_some(
            st.builds(
                JobRun,
                number=st.integers(1, 3),
                state=st.sampled_from(RunState),
                started_at=instants,
            )
        ),
    ),
    st.builds(DeleteTasks, ids=_some(task_ids)),
    st.builds(AttachContainer, container=containers),
    st.builds(AttachContainer, container=containers),
    st.builds(
        DetachContainers,
        node_id=node_ids,
        ids=_some(container_ids),
        network_id=st.sampled_from(["", "id-a", "id-b"]),
    ),
    st.builds(ReportContainers, node_id=node_ids, reports=_some(container_reports)),
)

#: A log: each entry is a time and some commands.
logs = st.lists(
    st.tuples(instants, st.lists(commands, min_size=1, max_size=4).map(tuple)), max_size=12
)


def resolved(store: Store, command: AnyCommand) -> AnyCommand:
    """Return the command with each CURRENT replaced by its object's current version."""
    changes: dict[str, object] = {}
    if getattr(command, "expect", None) == CURRENT:
        changes["expect"] = _version(store, command)
    if isinstance(command, CreateTasks) and command.spec_version == CURRENT:
        service = store.service(command.service_id)
        changes["spec_version"] = service.spec_version if service else 0
    if isinstance(command, PutRepositoryCheck) and command.check.version == CURRENT:
        stored = check_of(store, command.check.repository, command.check.repository_id)
        changes["check"] = msgspec.structs.replace(command.check, version=stored.version)
    return msgspec.structs.replace(command, **changes)


def _version(store: Store, command: AnyCommand) -> int:
    match command:
        case PutCluster():
            stored: object = store.cluster
        case PutNode():
            stored = store.node(command.node.id)
        case PutService():
            stored = store.service(command.service.id)
        case PutSecret():
            stored = store.secrets.get(command.secret.id)
        case PutConfig():
            stored = store.configs.get(command.config.id)
        case UpdateSchedule():
            stored = store.schedule(command.service_id)
        case PutCertificate():
            stored = store.certificates.get(command.host)
        case DeleteNode():
            stored = store.node(command.id)
        case SetUpdateStatus() | ScaleService():
            stored = store.service(command.id)
        case _:
            stored = None
    return getattr(stored, "version", 0)
