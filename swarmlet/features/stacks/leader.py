"""Completes stack deployments on the leader, even if their client has disconnected."""

from swarmlet.control.decision import Decision
from swarmlet.control.stacks.plan_supervisor import PlanSupervisor
from swarmlet.control.stacks.pulls import PullResults
from swarmlet.control.stacks.supervisor import DeploymentSupervisor
from swarmlet.manager.leader_task import LeaderContext
from swarmlet.manager.loops import LoopSpec, ReconcileLoop
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView


def deployment_loop(leader: LeaderContext) -> ReconcileLoop:
    return _loop("deployments", DeploymentSupervisor(leader.new_id), leader)


def plan_loop(leader: LeaderContext, pulled: PullResults) -> ReconcileLoop:
    return _loop("plans", PlanSupervisor(leader.new_id, pulled), leader)


def _loop(
    name: str, supervisor: DeploymentSupervisor | PlanSupervisor, leader: LeaderContext
) -> ReconcileLoop:
    def decide(view: StoreView, stacks: set[str], now: Instant) -> Decision:
        return supervisor.decide(view, stacks, now, leader.now.steady_since)

    spec = LoopSpec(name, supervisor.dirty, decide, batch=1, wakes_for=supervisor.dirty)
    return ReconcileLoop(spec, replica=leader.replica, proposer=leader.proposer, now=leader.now)
