"""Handles a node's requests to attach its own plain containers to attachable networks."""

from swarmlet.control import forwarding
from swarmlet.errors import NotAllowed, SwarmletError, Unavailable
from swarmlet.manager.core import agent_input
from swarmlet.manager.proposer import Proposer
from swarmlet.manager.replica import Replica
from swarmlet.model.forwarding import NetworkRecord
from swarmlet.rpc.calls import (
    AttachmentRpcRequest,
    AttachRequest,
    ContainersRequest,
    ContainersResponse,
    DetachRequest,
    EmptyResponse,
    NetworkRequest,
    NetworkResponse,
    ReportContainersRequest,
    RpcResponse,
)
from swarmlet.rpc.listener import RemoteNode
from swarmlet.runtime import log
from swarmlet.state import lookup
from swarmlet.state.commands import DetachContainers


class AttachmentHandler:
    def __init__(self, replica: Replica, proposer: Proposer) -> None:
        self._replica = replica
        self._proposer = proposer

    async def handle(self, request: AttachmentRpcRequest, caller: RemoteNode) -> RpcResponse:
        """Handle a request and reply after its commit. Raises NotAllowed for a removed node."""
        if self._replica.view.node(caller.node_id) is None:
            await self._proposer.barrier()
        if self._replica.view.node(caller.node_id) is None:
            raise NotAllowed("this node was removed from the cluster")
        match request:
            case AttachRequest():
                return await self._attach(request, caller.node_id)
            case DetachRequest():
                await self._proposer.propose(
                    DetachContainers(
                        node_id=caller.node_id, ids=request.ids, network_id=request.network_id
                    )
                )
                return EmptyResponse()
            case ReportContainersRequest():
                await self._proposer.propose(
                    *agent_input.container_report_commands(caller.node_id, request.reports)
                )
                return EmptyResponse()
            case ContainersRequest():
                await self._proposer.barrier()
                containers = self._replica.view.containers_on_node(caller.node_id)
                return ContainersResponse(
                    containers=tuple(sorted(containers, key=lambda container: container.id))
                )
            case NetworkRequest():
                await self._proposer.barrier()
                return NetworkResponse(network=self._network(request.wanted))

    def _network(self, reference: str) -> NetworkRecord | None:
        network = lookup.find_network(self._replica.view, reference)
        return forwarding.network_record(network) if network else None

    async def _attach(self, request: AttachRequest, node_id: str) -> ContainersResponse:
        command = agent_input.attach_command(node_id, request.container)
        container = command.container
        try:
            await self._proposer.propose(command)
        except SwarmletError as exc:
            log.info(
                "container-not-attached", node=node_id, container=container.name, reason=exc.message
            )
            raise
        stored = self._replica.view.container(container.id)
        if stored is None:
            raise Unavailable(
                "this manager is behind the others", advice="repeat the command on another manager"
            )
        log.info("container-attached", node=node_id, container=container.name)
        return ContainersResponse(containers=(stored,))
