"""Turns the cluster of any state into a rehearsal."""

from msgspec.structs import replace
from swarmlet.model.objects import Cluster, JoinTokens, RootCa
from swarmlet.model.specs import ClusterSpec
from swarmlet.state.commands import PutCluster
from swarmlet.state.store import StoreView

_CLUSTER = Cluster(
    id="c1",
    spec=ClusterSpec(name="prod"),
    root_ca=RootCa(cert="", key=""),
    tokens=JoinTokens(worker="w", manager="m"),
)


def rehearse(view: StoreView) -> PutCluster:
    cluster = view.cluster or _CLUSTER
    return PutCluster(cluster=replace(cluster, is_rehearsal=True), expect=cluster.version)
