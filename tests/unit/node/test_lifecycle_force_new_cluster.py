"""The preconditions of ``init --force-new-cluster``."""

from random import Random
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.backend import InitRequest
from swarmlet.config import DaemonConfig
from swarmlet.errors import FailedPrecondition, InvalidInput, LeaderTimeout, NoQuorum
from swarmlet.node.node import LocalNode
from swarmlet.node.state_dir import NodeFile
from swarmlet.runtime.clock import wall_clock

FORCE = InitRequest(force_new_cluster=True)


@pytest.fixture
def membership():
    """A mock membership of a manager that has lost its quorum."""
    membership = mock.Mock()
    membership.role_manager.halted = ""
    membership.agent.listen_port = 2377
    membership.file = NodeFile(listen_addr="0.0.0.0:2377", advertise_addr="10.0.0.1:2377")
    membership.agent.probe = mock.AsyncMock(return_value=True)
    membership.role_manager.force_new_cluster = mock.AsyncMock()
    membership.role_manager.manager.is_sole_voter.return_value = False
    membership.role_manager.manager.proposer.barrier = mock.AsyncMock(
        side_effect=NoQuorum(reachable=1, needed=2)
    )
    return membership


async def force(membership: mock.Mock, request: InitRequest) -> None:
    """Ask a node with this membership for ``init --force-new-cluster``."""
    config, engine = DaemonConfig(state_dir="unused"), mock.Mock()
    node = LocalNode(config, engine=engine, now=wall_clock, rng=Random(1))
    node._membership_state.membership = membership
    await node.lifecycle.init(replace(request, force_new_cluster=True))


@pytest.mark.parametrize(
    ("init_request", "addr"),
    [
        (FORCE, "10.0.0.1:2377"),
        (InitRequest(listen_addr="0.0.0.0:2377", advertise_addr="10.0.0.7"), "10.0.0.7:2377"),
    ],
)
async def test_forced_cluster_uses_the_saved_or_the_given_advertise_address(
    membership, init_request, addr
):
    await force(membership, init_request)
    membership.role_manager.force_new_cluster.assert_awaited_once_with(addr)


async def test_sole_manager_may_force_a_new_cluster(membership):
    """As in Docker: the manager has a quorum, but no other manager to lose."""
    membership.role_manager.manager.is_sole_voter.return_value = True
    membership.role_manager.manager.proposer.barrier.side_effect = None
    await force(membership, FORCE)
    membership.role_manager.force_new_cluster.assert_awaited_once()


def _quorum(membership: mock.Mock) -> None:
    membership.role_manager.manager.proposer.barrier.side_effect = None


def _busy(membership: mock.Mock) -> None:
    membership.role_manager.manager.proposer.barrier.side_effect = LeaderTimeout


def _new(membership: mock.Mock) -> None:
    membership.role_manager.manager.is_ready.return_value = False


def _stopped_under_a_leader(membership: mock.Mock) -> None:
    membership.role_manager.halted = "it was rolled back"
    membership.agent.session.manager = "10.0.0.2:2377"


async def test_a_stopped_manager_can_force_a_new_cluster_if_no_other_leads(
    membership, autojump_clock
):
    membership.role_manager.halted, membership.role_manager.manager = "it was rolled back", None
    membership.agent.session.manager = ""
    await force(membership, FORCE)
    membership.role_manager.force_new_cluster.assert_awaited_once()


async def test_a_stopped_manager_that_has_just_started_looks_for_a_leader_first(
    membership, nursery, autojump_clock
):
    async def find_leader():
        await trio.sleep(3)
        membership.agent.session.manager = "10.0.0.2:2377"

    membership.role_manager.halted, membership.agent.session.manager = "it was rolled back", ""
    nursery.start_soon(find_leader)
    with pytest.raises(FailedPrecondition, match="leads the cluster"):
        await force(membership, FORCE)


def _unreachable(membership: mock.Mock) -> None:
    membership.agent.probe.return_value = False


async def test_an_unchanged_advertise_address_is_not_checked_for_reachability(membership):
    """Behind NAT a machine cannot reach itself at its advertised address."""
    _unreachable(membership)
    init_request = InitRequest(advertise_addr="10.0.0.1")
    await force(membership, init_request)
    membership.role_manager.force_new_cluster.assert_awaited_once_with("10.0.0.1:2377")


@pytest.mark.parametrize(
    ("arrange", "init_request", "kind", "message"),
    [
        (_quorum, FORCE, FailedPrecondition, "have a quorum"),
        (_stopped_under_a_leader, FORCE, FailedPrecondition, "10.0.0.2:2377 leads the cluster"),
        (_busy, FORCE, LeaderTimeout, "leader"),
        (_new, FORCE, FailedPrecondition, "had not finished joining"),
        (_unreachable, FORCE, InvalidInput, "cannot connect to itself"),
        (
            lambda _: None,
            InitRequest(listen_addr="10.0.0.1:9"),
            InvalidInput,
            "keeps its listen address",
        ),
        (lambda _: None, InitRequest(data_port=7789), InvalidInput, "keeps its address pools"),
        (lambda _: None, InitRequest(data_addr="10.0.0.9"), InvalidInput, "packets of networks"),
    ],
)
async def test_refused_force_new_cluster_changes_nothing(
    membership, arrange, init_request, kind, message
):
    arrange(membership)
    with pytest.raises(kind, match=message):
        await force(membership, init_request)
    membership.role_manager.force_new_cluster.assert_not_called()
