"""A manager's parts on memory consensus, and agents on memory streams: no sockets, no clocks."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import trio
from swarmlet.manager.dispatcher import Dispatcher
from swarmlet.manager.membership import MembershipServer
from swarmlet.manager.proposer import Committer, ManagerConnectionPool, Proposer
from swarmlet.manager.replica import Replica
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.objects import (
    Cluster,
    JoinTokens,
    Node,
    NodeDescription,
    RootCa,
    Service,
    TaskState,
    TaskStatus,
)
from swarmlet.model.specs import (
    Availability,
    ClusterSpec,
    ContainerSpec,
    NodeSpec,
    Platform,
    Resources,
    Role,
    ServiceSpec,
    TaskSpec,
)
from swarmlet.rpc.channel import Channel
from swarmlet.rpc.core.messages import (
    Assignments,
    ForwardingUpdate,
    GoodbyeReason,
    Hello,
    ManagerMessage,
    ProbeRequest,
    ProbeResponse,
    SessionMessage,
    StatusAck,
    Welcome,
)
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.security import ca, tokens
from swarmlet.state.commands import (
    ChangeTasks,
    CreateTasks,
    NewTask,
    PutCluster,
    PutNode,
    PutService,
    TaskChange,
)
from swarmlet.state.formats import FIRST
from trio.testing import memory_stream_pair

from tests.fakes.consensus import MemoryConsensus

NOW = Instant(1_800_000_000 * SECOND)

DESCRIPTION = NodeDescription(
    hostname="w1", platform=Platform(architecture="x86_64", os="linux"), resources=Resources()
)


def now() -> Instant:
    return NOW


class LivenessRecorder:
    """A LivenessListener that records its calls."""

    def __init__(self) -> None:
        self.nodes: list[str] = []
        self.goodbyes: list[tuple[str, GoodbyeReason | None]] = []

    def on_heartbeat(self, node_id: str) -> None:
        self.nodes.append(node_id)

    def on_session_end(self, node_id: str, goodbye: GoodbyeReason | None) -> None:
        self.goodbyes.append((node_id, goodbye))

    def on_probe_result(self, number: int, *, reachable: bool) -> None:
        raise AssertionError(f"nobody was probed: {number} {reachable}")


class Rig:
    """One manager that leads, without a network."""

    def __init__(self, links: ManagerConnectionPool | None = None) -> None:
        rng = Random(7)
        self.replica = Replica()
        self.consensus = MemoryConsensus("m1", self.replica)
        self.links = links or ManagerConnectionPool(_no_link)
        self.proposer = Proposer(
            self.consensus, self.links, replica=self.replica, member="m1", now=now, rng=rng
        )
        self.committer = Committer(self.proposer)
        self.members = MembershipServer(
            self.replica, self.consensus, self.proposer, probe=_always_reachable, now=now, rng=rng
        )
        self.liveness = LivenessRecorder()
        self.dispatcher = Dispatcher(
            self.replica,
            self.committer,
            now=now,
            barrier=self.proposer.barrier,
            is_reachable=_always_reachable,
            liveness=self.liveness,
            lineage=self.members.lineage,
        )

    async def init_cluster(self) -> RootCa:
        """Create the cluster object and this manager's node."""
        root = ca.create_root(NOW)
        digest, rng = ca.digest(root.cert), Random(3)
        cluster = Cluster(
            id="c1",
            spec=ClusterSpec(name="default"),
            root_ca=root,
            tokens=JoinTokens(
                worker=tokens.new_token(digest, rng), manager=tokens.new_token(digest, rng)
            ),
        )
        await self.proposer.propose(PutCluster(cluster=cluster, expect=0))
        await self.node("m1", role=Role.MANAGER, addr="10.0.0.1:2377")
        return root

    async def node(self, node_id: str, *, role: Role = Role.WORKER, addr: str = "") -> None:
        """Add a node."""
        spec = NodeSpec(role=role, availability=Availability.ACTIVE)
        node = Node(id=node_id, spec=spec, role=role, manager_addr=addr)
        await self.proposer.propose(PutNode(node=node, expect=0))

    async def task(self, task_id: str, node_id: str, *, slot: int = 1) -> None:
        """Add a task of service ``s1`` that the scheduler has placed."""
        if self.replica.view.service("s1") is None:
            template = TaskSpec(container_spec=ContainerSpec(image="busybox"))
            spec = ServiceSpec(name="web", task_template=template)
            await self.proposer.propose(PutService(service=Service(id="s1", spec=spec), expect=0))
        service = self.replica.view.service("s1")
        assert service is not None
        assigned = TaskStatus(state=TaskState.ASSIGNED, at=NOW)
        await self.proposer.propose(
            CreateTasks(
                service_id="s1",
                spec_version=service.spec_version,
                tasks=(NewTask(id=task_id, slot=slot),),
            ),
            ChangeTasks(changes=(TaskChange(id=task_id, node_id=node_id, status=assigned),)),
        )

    def the_node(self, node_id: str) -> Node:
        """A node's current state."""
        node = self.replica.view.node(node_id)
        assert node is not None
        return node

    def status_of(self, task_id: str) -> TaskStatus:
        """A task's current status."""
        task = self.replica.view.task(task_id)
        assert task is not None
        return task.status

    @asynccontextmanager
    async def running(self) -> AsyncIterator[trio.Nursery]:
        """Run committer and dispatcher."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.committer.run)
            nursery.start_soon(self.dispatcher.run)
            await trio.testing.wait_all_tasks_blocked()
            yield nursery
            nursery.cancel_scope.cancel()

    async def agent(
        self,
        nursery: trio.Nursery,
        node_id: str = "w1",
        *,
        host: str = "10.0.0.9",
        instance: str = "",
        resumed: bool = False,
        runs: tuple[str, ...] = (),
        reads: int = FIRST,
        digests: tuple[tuple[str, bytes], ...] = (),
        position: LeaderPosition | None = None,
        description: NodeDescription = DESCRIPTION,
    ) -> "Agent":
        """Connect an agent and send its Hello."""
        ours, theirs = memory_stream_pair()
        nursery.start_soon(self.dispatcher.serve, ours, node_id, host)
        agent = Agent(Channel(theirs, ManagerMessage, peer="manager"))
        await agent.send(
            Hello(
                description=description,
                listen_port=2377,
                swarmlet_version="0",
                instance=instance or host,
                resumed=resumed,
                running=runs,
                reads=reads,
                digests=digests,
                position=position,
            )
        )
        return agent

    @asynccontextmanager
    async def welcomed(self) -> AsyncIterator["Agent"]:
        """Run the rig with a connected and welcomed agent of ``w1``."""
        async with self.running() as nursery:
            agent = await self.agent(nursery)
            await agent.welcomed()
            yield agent


class Agent:
    """The agent's end of a session, driven by the test."""

    def __init__(self, channel: Channel[ManagerMessage]) -> None:
        self.channel = channel
        self.forwarding: list[ForwardingUpdate] = []

    async def send(self, message: SessionMessage) -> None:
        await self.channel.send(message)

    async def receive(self) -> ManagerMessage:
        """The next message, except forwarding updates, which are collected separately."""
        while isinstance(message := await self.channel.receive(), ForwardingUpdate):
            self.forwarding.append(message)
        return message

    async def live(self) -> None:
        """Answer the leader's next ping."""
        while not isinstance(message := await self.receive(), ProbeRequest):
            pass
        await self.send(ProbeResponse(seq=message.seq, heard=False))

    async def acknowledged(self, seq: int) -> None:
        """Wait for a report's acknowledgement, skipping assignments."""
        while isinstance(message := await self.receive(), Assignments):
            pass
        assert message == StatusAck(seq=seq)

    async def welcomed(self) -> Assignments:
        """Receive Welcome, and return the full assignment set that follows."""
        assert isinstance(await self.receive(), Welcome)
        full = await self.receive()
        assert isinstance(full, Assignments)
        assert full.full
        return full


async def _always_reachable(node_id: str, addr: str) -> bool:
    return bool(node_id and addr)


async def _no_link(member: str) -> trio.abc.Stream:
    raise AssertionError(f"nobody dials {member} in this test")
