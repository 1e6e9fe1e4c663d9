"""What a manager must be that goes on alone, and what is refused before anything changes."""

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
    """A manager that hears no other."""
    found = mock.Mock()
    found.role_manager.halted = ""
    found.agent.listen_port = 2377
    found.file = NodeFile(listen_addr="0.0.0.0:2377", advertise_addr="10.0.0.1:2377")
    found.agent.probe = mock.AsyncMock(return_value=True)
    found.role_manager.force_new_cluster = mock.AsyncMock()
    found.role_manager.manager.is_sole_voter.return_value = False
    found.role_manager.manager.proposer.barrier = mock.AsyncMock(
        side_effect=NoQuorum(reachable=1, needed=2)
    )
    return found


async def force(membership: mock.Mock, request: InitRequest) -> None:
    """Ask a node with this membership for ``init --force-new-cluster``."""
    config, engine = DaemonConfig(state_dir="unused"), mock.Mock()
    node = LocalNode(config, engine=engine, now=wall_clock, rng=Random(1))
    node._membership_state.membership = membership
    await node.lifecycle.init(replace(request, force_new_cluster=True))


@pytest.mark.parametrize(
    ("asked", "addr"),
    [
        (FORCE, "10.0.0.1:2377"),
        (InitRequest(listen_addr="0.0.0.0:2377", advertise_addr="10.0.0.7"), "10.0.0.7:2377"),
    ],
)
async def test_it_goes_on_where_it_was_or_where_it_is_now(membership, asked, addr):
    """A machine may have got another address since."""
    await force(membership, asked)
    membership.role_manager.force_new_cluster.assert_awaited_once_with(addr)


async def test_the_only_manager_may_be_asked_too(membership):
    """As with Docker: it has a quorum, and nobody to lose."""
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


async def test_a_manager_that_has_stopped_can_be_forced_while_no_other_leads(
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


def _astray(membership: mock.Mock) -> None:
    membership.agent.probe.return_value = False


async def test_behind_address_translation_its_address_is_taken_on_trust(membership):
    """As at init: a machine does not find itself there. The operator says that others do."""
    _astray(membership)
    asked = InitRequest(advertise_addr="10.0.0.1")
    await force(membership, asked)
    membership.role_manager.force_new_cluster.assert_awaited_once_with("10.0.0.1:2377")


@pytest.mark.parametrize(
    ("trouble", "asked", "kind", "words"),
    [
        (_quorum, FORCE, FailedPrecondition, "have a quorum"),
        (_stopped_under_a_leader, FORCE, FailedPrecondition, "10.0.0.2:2377 leads the cluster"),
        (_busy, FORCE, LeaderTimeout, "leader"),
        (_new, FORCE, FailedPrecondition, "had not finished joining"),
        (_astray, FORCE, InvalidInput, "cannot connect to itself"),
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
async def test_nothing_changes_where_it_is_refused(membership, trouble, asked, kind, words):
    """Two swarms of one are worse than one that waits."""
    trouble(membership)
    with pytest.raises(kind, match=words):
        await force(membership, asked)
    membership.role_manager.force_new_cluster.assert_not_called()
