"""Guards of the product, each with what takes it out. The simulation must miss every one."""

import trio
from msgspec.structs import replace
from swarmlet.agent.last_leader import LastLeader
from swarmlet.consensus.core.raft import RaftCore
from swarmlet.control import lost_nodes, roles
from swarmlet.manager.lineage import LineageGuard
from swarmlet.model import lineage as lineage_rules
from swarmlet.node.certificate import CertificateRenewer
from swarmlet.node.manager_role import RoleManager
from swarmlet.node.state_dir import StateDir
from swarmlet.security import dates
from swarmlet.security.dates import CertificateDates

_install = CertificateRenewer._install


async def _do_nothing(*_, **__) -> None:
    await trio.lowlevel.checkpoint()


async def _wait_for_divergence(_roles, manager) -> str:
    while not manager.differs:  # noqa: ASYNC110
        await trio.sleep(1.0)
    return "differs"


def _without_note(update):
    """Save node.json without ``resetting``, so that a restart forgets an unfinished repair."""

    def save(state, node):
        update(state, replace(node, resetting=False) if node.voted else node)

    return save


def _by_own_clock(_own, now, lifetime) -> CertificateDates:
    return CertificateDates.beginning(now, lifetime)


def _install_or_fail(renewer, renewed, *, by: str) -> bool:
    renewer._files.save(renewed)
    return _install(renewer, renewed, by=by)


ABLATIONS: dict[str, list[tuple[object, str, object]]] = {
    "obey-any-leader": [(LineageGuard, "require_descent", _do_nothing)],
    "compare-indexes-only": [(lineage_rules, "contains", lambda _, index, p: p.index <= index)],
    "forget-last-leader": [(LastLeader, "_save", lambda *_: None)],
    "rolled-back-manager-continues": [(LineageGuard, "_is_genuine", lambda *_: False)],
    "delete-log": [(StateDir, "set_raft_aside", StateDir._wipe_raft)],
    "empty-member-votes": [(RaftCore, "_may_vote", lambda _: True)],
    "demote-without-counting": [(roles, "has_quorum", lambda *_: True)],
    "report-role-at-once": [(RoleManager, "wait_role", _do_nothing)],
    "repair-not-written-down": [
        (StateDir, "save_node", _without_note(StateDir.save_node)),
        (RoleManager, "_wait_reset_needed", _wait_for_divergence),
    ],
    "sign-by-own-clock": [
        (dates, "unconfirmed_dates", _by_own_clock),
        (dates, "is_step_back", lambda *_: False),
    ],
    "age-by-clock": [(lost_nodes, "successor_not_before", lambda *_: 0)],
    "renewal-needs-disk": [(CertificateRenewer, "_install", _install_or_fail)],
}
