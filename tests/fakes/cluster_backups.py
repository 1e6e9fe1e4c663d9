"""The settings of a cluster whose backups are on."""

from swarmlet.model.cluster_backups.settings import ClusterBackups
from swarmlet.model.objects import Cluster, JoinTokens, RootCa
from swarmlet.model.specs import ClusterSpec
from swarmlet.state.commands import PutCluster, SetClusterBackups

BACKUPS = ClusterBackups(
    place="/place",
    schedule="@every 1h",
    secret=b"RESTIC_PASSWORD=of the admin\n",
    volumes_secret=b"RESTIC_PASSWORD=of the nodes\n",
    cluster_repository_id="c",
    volumes_repository_id="v",
)


def found_with_backups(world, settings=BACKUPS):
    """Give a world a new cluster whose backups are on."""
    cluster = Cluster(
        id="c",
        spec=ClusterSpec(),
        root_ca=RootCa(cert="", key=""),
        tokens=JoinTokens(worker="", manager=""),
        volume_policy="move",
    )
    world.ok(PutCluster(cluster=cluster, expect=0), SetClusterBackups(settings=settings))
    return world
