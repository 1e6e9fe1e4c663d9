"""The features that need a minimum release, apart from labels and routes.

A rule names the capability that it relies on, and no release. It falls back with
``view.supports(...)``, or refuses with ``view.require(...)``.
"""

from typing import Final, NamedTuple

from swarmlet.model.since import SwarmletRelease


class Capability(NamedTuple):
    """A feature that managers or nodes have only since some release.

    ``lack`` ends the sentence "a manager with an older release of swarmlet ...".
    """

    since: SwarmletRelease
    lack: str


AUTOSCALING: Final = Capability("0.2", "cannot scale services by their load")
CANARY_RELEASES: Final = Capability("0.2", "cannot update in steps")
COMPRESSED_RECORDS: Final = Capability("0.2", "cannot read compressed forwarding records")
EVICTIONS: Final = Capability("0.2", "cannot store that a task is to leave its node")
IMAGE_STORE: Final = Capability("0.2", "cannot store images")
MANAGED_VOLUMES: Final = Capability("0.2", "cannot move, copy or back up volumes")
PLACEMENT_POLICIES: Final = Capability("0.2", "ignores priorities and measured usage")
SCHEDULED_JOBS: Final = Capability("0.2", "would run a scheduled job at once")
STATE_COMPARISON: Final = Capability("0.2", "cannot compare its state with the leader's")
HEARTBEAT_CHANGES: Final = Capability("0.2", "follows a shorter heartbeat period too late")
USAGE_REPORTS: Final = Capability("0.2", "measures neither the usage nor the traffic of tasks")

ALLOWED_CLIENTS: Final = Capability("0.3", "opens published ports to all clients")
BACKUP_RECORDS: Final = Capability("0.3", "keeps no record of each repository's last backup")
CLIENT_ROLES: Final = Capability("0.3", "takes every client for an admin")
DATA_OF_SLEEPERS: Final = Capability("0.3", "forgets where a sleeping service has its data")
ENCRYPTION: Final = Capability("0.3", "cannot encrypt all traffic")
EPOCHS: Final = Capability("0.3", "cannot tell a leader from an old copy of its disk")
FURTHER_RESTORES: Final = Capability("0.3", "restores a backup only over its own volume")
GRANTS: Final = Capability("0.3", "cannot store grants")
HTTP_ROUTES: Final = Capability("0.3", "cannot store routes")
IPV6_ADDRESSES: Final = Capability("0.3", "cannot publish a port at an IPv6 address")
JOB_EDITS: Final = Capability("0.3", "would run the job again")
NETWORK_DESCRIPTIONS: Final = Capability("0.3", "drops what a node says about its network")
NETWORK_POLICIES: Final = Capability("0.3", "cannot enforce a policy")
NODES_BEHIND_NAT: Final = Capability("0.3", "cannot reach a node behind NAT")
NOTIFICATIONS: Final = Capability("0.3", "cannot store receivers and silences")
PREPARED_FAILOVERS: Final = Capability("0.3", "does not prepare a copy's node for a failover")
ROLE_CHECKS: Final = Capability("0.3", "cannot say beforehand whether a node may change its role")
SIDECARS: Final = Capability("0.3", "would run a sidecar apart from its main service")
STACK_HISTORIES: Final = Capability("0.3", "cannot store the history of stacks")
STOPPED_JOBS: Final = Capability("0.3", "would run the job")
VOLUME_STAMPS: Final = Capability(
    "0.3", "stores neither the version of a volume's data nor the time of its loss"
)
WEB_SESSIONS: Final = Capability("0.3", "cannot store sessions")

BUDGET_OVERRIDES: Final = Capability("0.4", "cannot store an override")
CLIENT_RENEWAL: Final = Capability("0.4", "knows only one certificate for each client")
CONFINEMENT_RECORDS: Final = Capability("0.4", "reads all limits of a deployer from the spec")
DATA_SEARCHES: Final = Capability("0.4", "does not search for the data of a lost node")
DEPLOY_ONLY_CLIENTS: Final = Capability("0.4", "would let this client enter tasks and remove data")
FAILOVER_DATES: Final = Capability("0.4", "cannot store since when a lost node is awaited")
JOINT_SIDECAR_UPDATES: Final = Capability("0.4", "updates a service and its sidecars separately")
PLANNED_REBOOTS: Final = Capability("0.4", "cannot keep tasks with their data during a reboot")
PROBLEM_SEVERITIES: Final = Capability("0.4", "stores no severity or advice of a problem")
READINESS: Final = Capability("0.4", "does not check whether a task is ready")
ROUTE_OPTIONS: Final = Capability("0.4", "ignores the options of routes")
VERIFICATION_OUTPUT: Final = Capability("0.4", "stores no output of a failed verification")
VOLUME_WRITERS: Final = Capability("0.4", "does not tell a volume's writers from its readers")

ADDRESSES_OF_SINGLE_PORTS: Final = Capability(
    "0.5", "gives all ports of a service the same addresses"
)
BACKUP_OPT_OUT: Final = Capability("0.5", 'takes "none" for a place of backups')
CAUSES: Final = Capability("0.5", "stores only the message of a status, and not its cause")
CLUSTER_BACKUPS: Final = Capability("0.5", "cannot back up the cluster")
COMPOSE_PROJECTS: Final = Capability("0.5", "does not know Compose projects")
HOST_SHUTDOWNS: Final = Capability("0.5", "cannot store that a host shuts down")
IDLE_CREATION: Final = Capability("0.5", "would start the service")
IMAGE_MIRROR: Final = Capability("0.5", "would open a private image to every stack")
LATE_FAILURES: Final = Capability("0.5", "can record a failure only of the newest deployment")
ONE_OFFS: Final = Capability("0.5", "cannot record a one-off")
REHEARSALS: Final = Capability("0.5", "would treat a rehearsal as the real cluster")
SHARING_WITH_SUCCESSORS: Final = Capability("0.5", "gives a volume or a device to one task only")
STACK_PATTERNS: Final = Capability("0.5", "knows no patterns of stacks")
STACK_VOLUMES: Final = Capability(
    "0.5", "cannot list a stack's volumes, or remove only some of them"
)
STANDBYS: Final = Capability("0.5", "would send clients to a standby")
STOPPED_SERVICES: Final = Capability("0.5", "cannot keep a service stopped")
UNICODE_IN_ROUTES: Final = Capability("0.5", "accepts fewer headers and maintenance pages")
UNPACKED_FILES: Final = Capability("0.5", "would not unpack a secret or config")
UPDATE_TRIALS: Final = Capability(
    "0.5", "would take a completed update with a fallback for an open one"
)
VOLUME_LOCATIONS: Final = Capability("0.5", "cannot store on which nodes a volume's data was found")
VOLUME_REFUSALS: Final = Capability("0.5", "cannot store that a request for a volume was refused")
WILDCARD_COPIES: Final = Capability(
    "0.5", "would take the copy of a wildcard's certificate for a name's own"
)

BACKUP_CHECKS: Final = Capability("0.6", "cannot check backups")
DATABASES: Final = Capability("0.6", "copies and restores a database without its log")
FULL_BACKUPS: Final = Capability("0.6", "cannot back up everything at one request")
GRACE_AFTER_OUTAGES: Final = Capability("0.6", "fails an update at the first crash after a boot")
HOST_ADDRESSES: Final = Capability("0.6", "may give such an address to a node")
LENT_PATHS: Final = Capability("0.6", "cannot lend a path to a one-off")
PASSWORD_RECEIPTS: Final = Capability(
    "0.6", "cannot store that nobody has seen the backups' password"
)
PLANS: Final = Capability("0.6", "cannot carry out plans")
RISKS_OF_STACKS: Final = Capability("0.6", "cannot accept a risk for one stack")
RESTORES_TO_A_TIME: Final = Capability("0.6", "does not support volume restore --at")
STAGED_ENCRYPTION: Final = Capability("0.6", "cannot go through the stages itself")

OUTCOMES: Final = Capability("0.7", "cannot store the outcome of a service's version")
DATA_ARCHITECTURES: Final = Capability("0.7", "cannot store which architecture wrote a volume")
DATABASE_FINDINGS: Final = Capability("0.7", "cannot store that a database's commits hang")
TRIAL_REPLAYS: Final = Capability("0.7", "does not try whether a database's log can be replayed")
LOG_ADDITIONS: Final = Capability("0.7", "would restore a database without its latest commits")
SAVED_LOG_TIMES: Final = Capability("0.7", "cannot store up to when a database's log is saved")
KEPT_CONTAINERS: Final = Capability("0.7", "gives each task a new container and host name")
LARGE_PLANS: Final = Capability("0.7", "cannot store a plan of this size")
LASTING_ONE_OFFS: Final = Capability("0.7", "cannot detach a one-off, or give it ports")
RETURN_POINTS: Final = Capability("0.7", "cannot return the data of a stack")
STACK_REHEARSALS: Final = Capability("0.7", "cannot rehearse a deployment")
