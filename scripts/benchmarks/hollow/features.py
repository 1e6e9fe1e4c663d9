"""A hollow node's answers to the calls of features: volumes, routes, problems and usage.

They have the form and the size of a healthy node's answers, and come at once. Volumes have no
files, backups reach no repository, and no proxy runs.
"""

import random
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from socket import IPPROTO_ICMP
from typing import Final

import msgspec
import trio
from msgspec.structs import replace
from swarmlet.agent.usage import delay_until_next_step
from swarmlet.errors import NotSupported
from swarmlet.features.daemon_ports.messages import DAEMON_PORTS, DaemonPortState
from swarmlet.features.https.certificates.node import DELIVER, DeliverCertificates
from swarmlet.features.https.proxy.core.messages import HealthStatus, ProxyCheck, ProxyStatus
from swarmlet.features.https.status.node import CHECK_PROXY
from swarmlet.features.problems.anonymous_files import FIND
from swarmlet.features.problems.survey import DISK_SPACE, NODE_FINDINGS
from swarmlet.features.stacks.host_paths import MISSING_PATHS
from swarmlet.features.volumes.messages import VOLUME, ManagerRequest
from swarmlet.model.daemon_ports import PORTS
from swarmlet.model.dashboard import (
    LIVE_STEP,
    PAST_SAMPLES,
    PAST_STEP,
    NodeUsage,
    ResourceUsage,
    UsageSample,
)
from swarmlet.model.disks import DiskSpace
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.listeners import Listener
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.objects import TaskState
from swarmlet.model.problems import NodeFindings
from swarmlet.model.volumes import requests
from swarmlet.model.volumes.checks import SHORT_ID
from swarmlet.model.volumes.records import BackupRecord
from swarmlet.model.volumes.requests import NodeVolume, VolumeReply
from swarmlet.rpc.core.messages import Assignment, ForwardingUpdate
from swarmlet.rpc.legacy import ENGINE, LISTENERS, USAGE
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.nodes import NodeCalls, NodeMethod, Reply, Request
from swarmlet.runtime import clock
from swarmlet.runtime.clock import Instant, Nanos

_DISK: Final = DiskSpace(path="/var/lib", size=200 << 30, free=150 << 30)
_SSH: Final = Listener("tcp", 22, "sshd")

#: The headers of a ping in the overlay: VXLAN, Ethernet, IPv4, and ICMP up to its checksum.
_PING: Final = struct.Struct("!8s6s6s14s4s4sHH")
_IPV4: Final = b"\x08\x00\x45"
_PROTOCOL: Final = 11
_ECHO_REQUEST: Final = 0x0800


class HollowFeatures:
    """What the features of one node know, and their answers. Each call is counted by its name."""

    def __init__(self, calls: NodeCalls, addr: str, counters: Counter[str]) -> None:
        self._calls = calls
        self._addr = addr
        self._counters = counters
        self._rng = random.Random(addr)
        self._services_of_tasks: dict[str, str] = {}
        self._ports_of_tasks: dict[str, tuple[int, ...]] = {}
        self._volumes: dict[str, NodeVolume] = {}
        self._routes: dict[str, tuple[RouteRecord, ...]] = {}
        self._certificates: dict[str, str] = {}
        self._answer(DISK_SPACE, lambda _: [_DISK])
        self._answer(NODE_FINDINGS, lambda _: NodeFindings(disks=(_DISK,)))
        self._answer(LISTENERS, lambda _: (_SSH,))
        self._answer(FIND, lambda _: [])
        self._answer(MISSING_PATHS, lambda paths: paths)
        self._answer(DAEMON_PORTS, lambda _: {port.name: DaemonPortState() for port in PORTS})
        self._answer(CHECK_PROXY, self._check_proxy)
        self._answer(DELIVER, self._take_certificates)
        self._answer(VOLUME, self._serve_volumes)
        calls.handle_stream(USAGE, self._send_usage)
        calls.handle_stream(ENGINE, self._answer_as_engine)
        self._count_unknown_calls(calls.serve)

    def _answer(
        self, method: NodeMethod[Request, Reply], answer: Callable[[Request], Reply]
    ) -> None:
        async def handle(request: Request, _caller: str) -> Reply:
            self._counters[f"calls of {method.name}"] += 1
            return answer(request)

        self._calls.handle(method, handle)

    def _count_unknown_calls(
        self, serve: Callable[[trio.abc.Stream, RemoteNode], Awaitable[None]]
    ) -> None:
        """Count the calls that fail here, since the leader would be measured while it retries."""

        async def counted(stream: trio.abc.Stream, caller: RemoteNode) -> None:
            try:
                await serve(stream, caller)
            except NotSupported as error:
                has_hung_up = error.message.endswith("''")  # before it has named a method
                if not has_hung_up:
                    self._counters["unanswered"] += 1
                raise

        self._calls.serve = counted

    def on_assignments(self, tasks: Iterable[Assignment], removed: Iterable[str]) -> None:
        """Create the volumes of running tasks, and remember each task's service and ports."""
        for task in tasks:
            if task.desired is TaskState.RUNNING:
                self._services_of_tasks[task.task_id] = task.service_id
                self._ports_of_tasks[task.task_id] = task.serving.routed if task.serving else ()
                for name in task.volumes:
                    self._volumes.setdefault(name, _new_volume(name))
            else:
                self._services_of_tasks.pop(task.task_id, None)
        for task_id in removed:
            self._services_of_tasks.pop(task_id, None)
            self._ports_of_tasks.pop(task_id, None)

    def on_forwarding(self, update: ForwardingUpdate) -> None:
        for service in update.services:
            self._routes[service.id] = service.routes
        for ident in update.gone:
            self._routes.pop(ident, None)

    def ports_of(self, task_id: str) -> tuple[int, ...]:
        """The ports at which a running task listens: those of its routes."""
        return self._ports_of_tasks.get(task_id, ())

    async def _answer_as_engine(
        self, _: None, _caller: RemoteNode, stream: trio.abc.HalfCloseableStream
    ) -> None:
        """Answer one request like an engine that has every image, and no Compose project."""
        self._counters[f"calls of {ENGINE.name}"] += 1
        target = (await stream.receive_some()).split()[1]
        if b"/volumes" in target:
            body = b'{"Volumes": []}'
        elif b"/containers/json" in target:
            body = b"[]"
        elif b"/images/" in target:
            body = b'{"Config": {}}'
        else:
            self._counters["unanswered"] += 1
            return
        head = f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        await stream.send_all(head.encode() + body)
        await stream.send_eof()

    async def answer_pings(self) -> None:
        """Answer the managers' probes through the overlay, as the node's kernel would."""
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
            await sock.bind((self._addr, DEFAULT_DATA_PORT))
            while True:
                packet, (sender, _) = await sock.recvfrom(2048)
                if reply := echo_reply(packet):
                    await sock.sendto(reply, (sender, DEFAULT_DATA_PORT))

    # --- routes ---------------------------------------------------------------------------------

    def _take_certificates(self, request: DeliverCertificates) -> list[str]:
        self._certificates = {
            host: digest
            for host, digest in request.digests.items()
            if host in request.pems or self._certificates.get(host) == digest
        }
        return [host for host in request.digests if host not in self._certificates]

    def _check_proxy(self, _request: None) -> ProxyCheck:
        urls = {
            f"{service_id}.{position}": tuple(map(route.url, route.names))
            for service_id, routes in self._routes.items()
            for position, route in enumerate(routes)
        }
        status = ProxyStatus(
            version="2.6.12",
            routes=tuple(urls),
            urls=urls,
            certified=tuple(self._certificates),
            health=HealthStatus(fails=False, age=60.0, is_watched=False),
        )
        return ProxyCheck(status=status, addresses=(self._addr,))

    # --- volumes --------------------------------------------------------------------------------

    def _serve_volumes(self, request: ManagerRequest | requests.FencedRequest) -> VolumeReply:
        match request:
            case requests.ListVolumes():
                listed = (v for v in self._volumes.values() if request.name in {"", v.name})
                return VolumeReply(volumes=tuple(listed))
            case requests.BackUpVolumes():
                stamp = self._stamp(request.names, request.attempt)
                return replace(self._back_up(request), stamp=stamp)
            case requests.ProtectVolumes() | requests.SendVolumes() | requests.InstallVolumes():
                return VolumeReply(stamp=self._stamp(request.names, request.attempt))
            case requests.CleanVolumes():
                for name in request.volumes:
                    self._volumes.pop(name, None)
        return VolumeReply()

    def _stamp(self, names: Iterable[str], stamp: int) -> int:
        for name in names:
            self._volumes[name] = replace(self._volumes.get(name, _new_volume(name)), stamp=stamp)
        return stamp

    def _back_up(self, request: requests.BackUpVolumes) -> VolumeReply:
        self._counters["backups"] += 1
        ident = self._rng.randbytes(32).hex()
        earlier = request.last.kept if request.last else ()
        record = BackupRecord(
            repository=request.backup.repository,
            repository_id=request.repository_id,
            backup_id=ident,
            names=request.names,
            kept=(*earlier, ident[:SHORT_ID]),
            rank=clock.wall_clock(),
        )
        return VolumeReply(message=f"backed up as {ident[:SHORT_ID]}", record=record)

    # --- usage ----------------------------------------------------------------------------------

    async def _send_usage(self, _: None, _caller: RemoteNode, stream: trio.abc.Stream) -> None:
        """Send ten minutes of history, and then a sample at each step, as a real node does."""
        self._counters[f"calls of {USAGE.name}"] += 1
        sent_until = clock.wall_clock() // PAST_STEP - PAST_SAMPLES
        while True:
            now = clock.wall_clock()
            steps = range(sent_until + 1, now // PAST_STEP + 1)
            past = (replace(self._sample(Instant(step * PAST_STEP)), tasks={}) for step in steps)
            sent_until = now // PAST_STEP
            usage = NodeUsage(past=tuple(past), now=self._sample(now))
            await stream.send_all(msgspec.json.encode(usage) + b"\n")
            await trio.sleep(delay_until_next_step(clock.wall_clock(), LIVE_STEP, Nanos(0)))

    def _sample(self, at: Instant) -> UsageSample:
        tasks = {task_id: self._some_usage() for task_id in self._services_of_tasks}
        services: dict[str, ResourceUsage] = {}
        for task_id, service_id in self._services_of_tasks.items():
            services[service_id] = services.get(service_id, ResourceUsage()) + tasks[task_id]
        nodes = {self._calls.node_id: self._some_usage()}
        return UsageSample(at=at, nodes=nodes, services=services, tasks=tasks)

    def _some_usage(self) -> ResourceUsage:
        draw = self._rng.getrandbits
        return ResourceUsage(cpu=draw(26), memory=draw(28), received=draw(14), sent=draw(14))


def echo_reply(packet: bytes) -> bytes:
    """The reply to a ping in a VXLAN packet; empty for any other packet."""
    if len(packet) < _PING.size:
        return b""
    vxlan, to_mac, from_mac, ip_head, from_ip, to_ip, kind, checksum = _PING.unpack_from(packet)
    if not ip_head.startswith(_IPV4) or ip_head[_PROTOCOL] != IPPROTO_ICMP or kind != _ECHO_REQUEST:
        return b""
    checksum = (checksum + _ECHO_REQUEST) % 0xFFFF  # the reply's type is 0
    head = _PING.pack(vxlan, from_mac, to_mac, ip_head, to_ip, from_ip, 0, checksum)
    return head + packet[_PING.size :]


def _new_volume(name: str) -> NodeVolume:
    return NodeVolume(name=name, created_at=clock.wall_clock(), size=1 << 20)
