"""Patches that each disable one safety guard. Each has a story in tests/sim/stories."""

import math
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import trio
from msgspec.structs import replace
from swarmlet.agent.core import sidecars
from swarmlet.agent.last_leader import LastLeader
from swarmlet.agent.networks.bridges import BridgeManager
from swarmlet.agent.tasks import executor
from swarmlet.agent.tasks.store import TaskHandles
from swarmlet.agent.volumes import other_writers, stamps
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.consensus.core.raft import RaftCore
from swarmlet.control import budgets as gates
from swarmlet.control import fallback, lost_nodes, replacement, roles, stalls
from swarmlet.control.autoscaling import autoscaler, task_load
from swarmlet.control.https import certificate_orders
from swarmlet.control.https.requests import RequestTable
from swarmlet.control.notifications import tracker
from swarmlet.control.outcomes import attempts
from swarmlet.control.placement import pinning, preemption
from swarmlet.control.problems import services as service_problems
from swarmlet.control.releases.analysis import ReleaseAnalysis
from swarmlet.control.schedules.runs import RunReconciler
from swarmlet.control.sidecars import versions
from swarmlet.control.stacks import plan_steps, turns
from swarmlet.control.volumes import (
    checks,
    databases,
    failover,
    grouping,
    handover,
    operations,
    planner,
)
from swarmlet.features.volumes.node import backups, damage, files, restic, server, storage, vacancy
from swarmlet.features.volumes.node.postgres import receiver
from swarmlet.features.volumes.node.postgres.guard import DatabaseGuard
from swarmlet.features.volumes.node.postgres.guards import DatabaseGuards
from swarmlet.features.volumes.node.postgres.receiver import LogReceivers
from swarmlet.features.volumes.node.postgres.replay import Replay
from swarmlet.features.volumes.node.postgres.sender import LogSender
from swarmlet.manager.core import assignments
from swarmlet.manager.lineage import LineageGuard
from swarmlet.model import lineage as lineage_rules
from swarmlet.model.objects import GroupMember
from swarmlet.model.volumes import retention
from swarmlet.model.volumes.postgres_examination import UnfitPeriod
from swarmlet.model.volumes.postgres_findings import ServerFindings
from swarmlet.model.volumes.records import VolumeCopy
from swarmlet.node.certificate import CertificateRenewer
from swarmlet.node.manager_role import RoleManager
from swarmlet.node.state_dir import StateDir
from swarmlet.runtime import durable
from swarmlet.runtime import fallback as memory_copies
from swarmlet.security import dates
from swarmlet.security.dates import CertificateDates
from swarmlet.state import allocator, budgets
from swarmlet.state import volumes as volume_state
from swarmlet.state.https import routes as http_routes
from swarmlet.state.stacks import standing_rules
from swarmlet.state.store import Store

_install = CertificateRenewer._install


async def _do_nothing(*_, **__) -> None:
    await trio.lowlevel.checkpoint()


async def _find_none(*_) -> set[str]:
    return set()


async def _wait_for_divergence(_roles, manager) -> str:
    while not manager.differs:  # noqa: ASYNC110
        await trio.sleep(1.0)
    return "differs"


def _without_note(update):
    """Save node.json without ``resetting``, so that a restart loses an unfinished repair."""

    def save(state, node):
        update(state, replace(node, resetting=False) if node.voted else node)

    return save


def _by_own_clock(_own, now, lifetime) -> CertificateDates:
    return CertificateDates.beginning(now, lifetime)


def _install_or_fail(renewer, renewed, *, by: str) -> bool:
    renewer._identity_files.save(renewed)
    return _install(renewer, renewed, by=by)


def _with_unchecked(values):
    """Count a snapshot as a backup from the moment in which restic saves it."""
    return lambda snapshot, kind: (
        values(snapshot, kind) or (values(snapshot, "unchecked") if kind == "volume" else [])
    )


def _moved_when_node_is_down(with_first_use):
    """Give a new volume to another node when its first one is down."""

    def decide(view, group, tasks):
        group = with_first_use(view, group, tasks)
        return (
            replace(group, primary="")
            if group.empty and group.primary in view.down_nodes()
            else group
        )

    return decide


def _skipping_steps_with_dependencies(next_spec):
    return lambda view, plan, step, old: None if step.after else next_spec(view, plan, step, old)


def _without_order(next_step):
    """Decide as if no order were stored."""
    return lambda row, *more: next_step(replace(row, order=None), *more)


def _without_locks(prune):
    """Prune networks with locks of its own, which keep no task waiting."""

    async def prune_unlocked(bridges, get_networks):
        other = BridgeManager(bridges._engine, bridges._forwarder)
        return await prune(other, get_networks)

    return prune_unlocked


def _but(module, **changes) -> SimpleNamespace:
    """A module with other functions, for only one of its users."""
    return SimpleNamespace(**vars(module) | changes)


def _at_any_time(takes_orders):
    return lambda view, group: takes_orders(view, replace(group, operation=None))


def _unless_lost(guard) -> set[int]:
    return {each.term for each in guard.order.receivers} - guard._lost


def _without_last_wait(wait_until):
    """Wait for a receiver's state and for the setting, but for no position."""
    return lambda own, session, position, holds: (
        wait_until(own, session, position, holds) if position == "0/0" else _do_nothing()
    )


def _without_checkpoint(catch_up):
    return lambda own, session: catch_up(
        own, SimpleNamespace(row=lambda select, kind, **_: session.row(select, kind))
    )


def _in_any_term(reported):
    """Take a report of a complete copy for one about the present term."""

    def decide(view, group, copy, report):
        if report.complete:
            report = replace(report, complete={copy.term}, required={copy.term})
        return reported(view, group, copy, report)

    return decide


def _losing_copies_at_the_end(guard):
    async def run(own, running) -> None:
        await guard(own, running)
        own._lose(*own._required)

    return run


def _as_if_not_required(receive):
    return lambda own, request, *more: receive(own, replace(request, is_required=False), *more)


_LOG_BEGINS_ANEW = (LogReceivers, "_receive", _as_if_not_required(LogReceivers._receive))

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
    "folder-not-synced": [(durable, "sync_directory", lambda _: None)],
    "addresses-not-reserved": [(Store, "_reserve_addresses", lambda *_: None)],
    "renewal-needs-disk": [(CertificateRenewer, "_install", _install_or_fail)],
    "start-beside-ending-task": [
        (TaskHandles, "_sharing_volumes", lambda *_: ()),
        (handover, "reason_to_wait", lambda *_, **__: ""),
    ],
    "start-first-on-one-volume": [
        (module, "must_stop_first", lambda *_: False) for module in (replacement, volume_state)
    ],
    "volume-known-by-name": [
        (storage.VolumeStorage, "require_stamp", _do_nothing),
        (executor, "require_volumes", _do_nothing),
    ],
    "other-writers-unseen": [(other_writers, "written_mounts", lambda _: [])],
    "any-copy-is-a-last-copy": [(failover, "has_all_writes", lambda *_: True)],
    "copy-of-any-age": [(failover, "lacking_time", lambda *_: 0)],
    "groups-never-split": [(grouping, "split", lambda *_: None)],
    "unused-volume-counts": [
        (grouping, "_with_first_use", lambda _, g, __: replace(g, empty=False))
    ],
    "unreported-volume-is-empty": [
        (grouping, "_with_first_use", _moved_when_node_is_down(grouping._with_first_use))
    ],
    "first-node-not-asked": [(grouping, "must_ask_primary", lambda *_: False)],
    "tokens-outlive-their-log": [
        (VolumeLedger, "attempts", property(lambda own: own._file.attempts))
    ],
    "readers-block": [(storage, "_only_reads", lambda *_: False)],
    "readers-keep-old-files": [(planner, "restart_readers", lambda *_: [])],
    "copy-not-flushed": [(files, "flush", _do_nothing)],
    "rename-not-synced": [(storage, "durable", SimpleNamespace(sync_directory=lambda _: None))],
    "stamp-not-synced": [(stamps, "durable", SimpleNamespace(replace_file=Path.write_bytes))],
    "repository-for-all": [(volume_state, "_takes_used_repository", lambda *_: False)],
    "no-wait-for-a-lost-init": [(planner, "CREATION_TIME", 0)],
    "moved-writer-restarts": [(server.VolumeServer, "_prevent_restarts", _do_nothing)],
    "outdated-groups-merge": [(grouping, "_can_merge", lambda _, other: not other.operation)],
    "repository-made-anew": [
        (backups, "_open_as_before", lambda repository, _: repository.open(create=True))
    ],
    "no-copy-in-memory": [(memory_copies, "locate", lambda path: path)],
    "no-version-to-fall-back-on": [(fallback, "available", lambda *_: None)],
    "ports-not-inherited": [(assignments, "inherited_ports", lambda *_: ())],
    "no-time-to-serve": [(attempts, "ready_timeout", lambda *_: 0)],
    "pause-for-any-task": [(attempts, "_has_failed", lambda _, task, *__: bool(task.running_at))],
    "sleep-while-busy": [(autoscaler, "_is_at_work", lambda *_: False), (task_load, "MAX_BUSY", 0)],
    "shrink-without-figures": [(RequestTable, "rate_problem", lambda *_: "")],
    "move-what-runs-once": [(m, "runs_once", lambda _: False) for m in (pinning, preemption)],
    "step-without-evidence": [(ReleaseAnalysis, "_missing_evidence", lambda *_: "")],
    "run-without-time-limit": [(RunReconciler, "_apply_time_limit", lambda _, run: run)],
    "waiting-run-keeps-its-spec": [(RunReconciler, "_is_outdated", lambda *_: False)],
    "return-to-interrupted-deployment": [(standing_rules, "_may_be_built_on", lambda *_: True)],
    "plan-ignores-running-jobs": [
        (module, "is_at_work", lambda *_: False) for module in (turns, plan_steps)
    ],
    "plan-skips-waiting-services": [
        (plan_steps, "_next_spec", _skipping_steps_with_dependencies(plan_steps._next_spec))
    ],
    "name-for-any-service": [(http_routes, "route_refusal", lambda *_: None)],
    "policy-without-address": [(allocator, "needs_address", lambda _: False)],
    "order-not-continued": [
        (certificate_orders, "next_step", _without_order(certificate_orders.next_step))
    ],
    "only-ended-tasks-are-missed": [(service_problems, "_slow_task", lambda *_, **__: None)],
    "only-failed-runs-count": [(service_problems, "_overdue_job", lambda *_: iter(()))],
    "cause-hides-outage": [(tracker, "_with_covering_causes", lambda problem, *_: problem)],
    "stop-without-budget": [(gates, "budget_of", lambda *_: None)],
    "stop-without-second-count": [(budgets, "overdraws", lambda *_: False)],
    "returning-node-is-trusted": [(lost_nodes, "stop_ended", lambda *_: [])],
    "main-stops-first": [(sidecars, "main_step", lambda step, **_: step)],
    "companion-stops-first": [(sidecars.MainTask, "needs", lambda *_: False)],
    "sidecar-skips-release": [
        (versions, "is_with_main", lambda _: False),
        (versions, "needs_new_groups", lambda *_: False),
    ],
    "group-serves-without-sidecar": [(GroupMember, "is_missing", False)],
    "prune-without-lock": [(BridgeManager, "prune", _without_locks(BridgeManager.prune))],
    "no-default-policy": [(volume_state, "suits_default", lambda *_: False)],
    "stop-before-successor": [(replacement, "can_hold_successor", lambda *_: False)],
    "stalled-task-is-replaced": [(stalls, "holds_slot", lambda *_: False)],
    "init-without-a-look": [(vacancy, "clear_for_new_repository", _do_nothing)],
    "recent-backups-expire": [(retention, "is_recent", lambda *_, **__: False)],
    "damage-not-traced": [(damage.Inspector, "_unindexed", _find_none)],
    "damage-not-healed": [(checks, "newly_damaged", lambda *_: None)],
    "lost-lock-counts": [(checks, "lost_hosts", lambda *_: {})],
    "any-snapshot-is-a-backup": [
        (restic.Snapshot, "values", _with_unchecked(restic.Snapshot.values))
    ],
    "incomplete-copy-takes-over": [
        (failover, "databases", _but(databases, service_of=lambda *_: None))
    ],
    "releasable-copy-takes-over": [
        (VolumeCopy, "has_all_commits", property(lambda copy: copy.is_complete))
    ],
    "order-during-failover": [(databases, "takes_orders", _at_any_time(databases.takes_orders))],
    "receiver-outlives-failover": [(LogReceivers, "_alone", lambda *_: nullcontext())],
    # Either of the two refuses the former node, since the replay has taken the log away.
    "fence-forgotten": [(receiver, "_FENCED_FILE", receiver._SOURCE_FILE), _LOG_BEGINS_ANEW],
    "node-releases-any-copy": [(DatabaseGuard, "_awaitable_terms", _unless_lost)],
    "node-releases-no-copy": [(databases, "has_referee", lambda *_: True)],
    "complete-before-catching-up": [
        (LogSender, "_wait_until", _without_last_wait(LogSender._wait_until))
    ],
    "complete-without-checkpoint": [
        (LogSender, "_catch_up", _without_checkpoint(LogSender._catch_up))
    ],
    "no-stand-in": [(ServerFindings, "stand_ins", lambda *_: {})],
    "reset-ends-sessions": [(UnfitPeriod, "covers", lambda *_: False)],
    "old-term-counts": [(databases, "_reported", _in_any_term(databases._reported))],
    "old-order-counts": [(DatabaseGuards, "_is_superseded", lambda *_: False)],
    "stop-loses-copy": [(DatabaseGuard, "_guard", _losing_copies_at_the_end(DatabaseGuard._guard))],
    "lost-log-begins-anew": [_LOG_BEGINS_ANEW],
    "replay-ends-anywhere": [(Replay, "_end_of", lambda *_: math.inf)],
    "terms-outlive-promotion": [
        (operations, "databases", _but(databases, without_terms=lambda group: group))
    ],
}
