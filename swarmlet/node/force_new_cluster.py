"""``init --force-new-cluster``: one manager goes on alone when the quorum is lost for good.

What refuses it, and the order of its steps. Its intention is on disk before anything changes, so
that a daemon which was killed meanwhile finishes it when it starts. See the consequences in
docs/design/consensus.md for what Raft makes of it.
"""

from typing import Final

import structlog

from swarmlet.api.backend import InitRequest
from swarmlet.errors import FailedPrecondition, InvalidInput, NoQuorum
from swarmlet.manager.manager import Manager
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.node import addresses
from swarmlet.node.membership import Membership

log = structlog.get_logger()

#: What the stock client sends unless it was told where to listen.
ANYWHERE: Final = "0.0.0.0:2377"


async def force_new_cluster(membership: Membership, manager: Manager, request: InitRequest) -> None:
    """Make this manager the only one of its cluster. Containers are not touched.

    Raises FailedPrecondition or InvalidInput before anything has changed.
    """
    await _require_quorum_lost(manager)
    file, node_id = membership.file, membership.identity.node_id
    if request.address_pools or request.data_port != DEFAULT_DATA_PORT:
        raise InvalidInput(
            "the cluster keeps its address pools and its data path port",
            advice="leave out --default-addr-pool and --data-path-port",
        )
    if request.listen_addr not in ("", ANYWHERE, file.listen_addr):
        raise InvalidInput(
            f"this node keeps its listen address, {file.listen_addr}",
            advice="leave out --listen-addr",
        )
    if addresses.resolve_data_path_addr(request.data_addr) not in ("", file.data_addr):
        raise InvalidInput(
            "this node keeps its address for packets of networks",
            advice="leave out --data-path-addr",
        )
    addr = file.advertise_addr
    if request.advertise_addr:
        addr = addresses.resolve_advertise_addr(
            request.advertise_addr, membership.agent.listen_port
        )
    # Behind address translation it does not: who names that address anew means it.
    confirmed = bool(request.advertise_addr) and addr == file.advertise_addr
    if not confirmed and not await membership.agent.probe(node_id, addr):
        raise unreachable_reason(addr, file.listen_addr)
    log.warning("going-on-alone", node=node_id, addr=addr)
    await membership.role_manager.force_new_cluster(addr)


def unreachable_reason(advertised: str, listens: str) -> InvalidInput:
    """What is wrong with an address at which this node does not find itself."""
    return InvalidInput(
        f"this node cannot connect to itself at {advertised}",
        advice="set --advertise-addr to an address of this machine, with the port on which it "
        f"listens ({listens})",
    )


async def _require_quorum_lost(manager: Manager) -> None:
    """Refuse while a quorum answers, or where this manager does not know the cluster."""
    if not manager.is_ready():
        raise FailedPrecondition(
            "this manager does not have the cluster's state: it had not finished joining",
            advice="run this command on another manager that survived",
        )
    if manager.is_sole_voter():
        return
    try:
        await manager.proposer.barrier()
    except NoQuorum:
        return
    raise FailedPrecondition(
        "the managers of this swarm have a quorum: if this manager continued alone, there would "
        "be two clusters",
        advice="to remove managers that you do not want, run swarmlet node demote NODE",
    )
