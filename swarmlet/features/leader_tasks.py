"""The list of the features' tasks on the leader. Only managers import it."""

from swarmlet.features.autoscaling.leader import Autoscaler
from swarmlet.features.base import FeatureContext
from swarmlet.features.cluster_backups.leader import StateSaver
from swarmlet.features.encryption.leader import EncryptionLeader
from swarmlet.features.https.certificates.leader import CertificateLeader
from swarmlet.features.images.node import ImageLeaderTask
from swarmlet.features.notifications.leader import NotificationLeader
from swarmlet.features.placement.leader import UsageRecorder
from swarmlet.features.recovery.leader import RecoveryLeader
from swarmlet.features.releases.leader import ReleaseMonitor
from swarmlet.features.schedules.leader import JobLogCollector
from swarmlet.features.stacks.cleaner import StackCleaner
from swarmlet.features.stacks.leader import deployment_loop, plan_loop
from swarmlet.features.stacks.points.leader import PointLeader
from swarmlet.features.stacks.puller import PlanPuller
from swarmlet.features.stacks.rehearsals.leader import RehearsalLeader
from swarmlet.features.volumes.database_leader import DatabaseController
from swarmlet.features.volumes.leader import VolumeController
from swarmlet.manager.leader_task import LeaderContext, LeaderTask


def build_tasks(leader: LeaderContext, node: FeatureContext) -> list[LeaderTask]:
    saver = StateSaver(leader, node)
    puller = PlanPuller(leader, node)
    databases = DatabaseController(leader, node)
    return [
        Autoscaler(leader, node),
        CertificateLeader(leader, node),
        saver,
        EncryptionLeader(leader, node),
        ImageLeaderTask(leader, node),
        NotificationLeader(leader, node),
        UsageRecorder(leader, node),
        RecoveryLeader(leader, node),
        ReleaseMonitor(leader, node),
        JobLogCollector(leader, node),
        deployment_loop(leader),
        plan_loop(leader, puller.results),
        puller,
        StackCleaner(leader, node),
        RehearsalLeader(leader, node),
        PointLeader(leader, node),
        VolumeController(leader, node, saver.permit_backup, databases.heard_logs),
        databases,
    ]
