"""The command tree at a glance. Nothing here imports a command: it is loaded when it runs.

Each entry is a module and an attribute, and the line that the help shows.
"""

from typing import Final, NamedTuple

#: The environment variable by which a shell requests completions (:mod:`swarmlet.cli.shells`).
COMPLETING: Final = "_SWARMLET_COMPLETE"


class CommandEntry(NamedTuple):
    """A command's ``module:attribute``, and its line in the help."""

    target: str
    help: str
    hidden: bool = False


CommandTree = dict[str, "CommandEntry | GroupEntry"]


class GroupEntry(NamedTuple):
    """A group of commands in the tree.

    ``options`` is the ``module:attribute`` of a command whose options the group takes.
    """

    help: str
    verbs: CommandTree
    hidden: bool = False
    options: str = ""


_CLI: Final = "swarmlet.cli."


def _entry(module: str, help_: str) -> CommandEntry:
    return CommandEntry(_CLI + module, help_)


CLUSTER: Final[CommandTree] = {
    "init": _entry(
        "cluster.membership:init", "Create a cluster with this node as its first manager"
    ),
    "join": _entry("cluster.membership:join", "Join a cluster as a worker or a manager"),
    "leave": _entry("cluster.membership:leave", "Leave the cluster"),
    "join-token": _entry(
        "cluster.membership:join_token", "Show the command for joining, or replace the join token"
    ),
    "ca": _entry("cluster.ca:ca", "Show the cluster's certificate authority, or replace it"),
    "update": _entry("cluster.settings:update", "Change settings of the cluster itself"),
    "unlock": _entry("cluster.autolock:unlock", "Unlock a locked manager"),
    "unlock-key": _entry(
        "cluster.autolock:unlock_key", "Show the key that unlocks managers, or replace it"
    ),
}

_EXEC: Final = _entry("task.exec:execute", "Run a command in a task, on any node")


def _files(noun: str, help_: str) -> GroupEntry:
    verbs = {
        "create": f"Create a {noun}",
        "ls": f"List {noun}s",
        "inspect": f"Show details of {noun}s",
        "rm": f"Remove {noun}s",
    }
    return GroupEntry(
        help_, {verb: _entry(f"secret:{noun}_{verb}", text) for verb, text in verbs.items()}
    )


SYSTEM: Final[CommandTree] = {
    "info": _entry("system.info:info", "Show the state of this node and its cluster"),
    "df": _entry("system.disk:df", "Show the free space of all nodes, and what fills it"),
    "prune": _entry("system.disk:prune", "Remove unused data on all nodes"),
    "backup": _entry("system.backup:backup", "Save the state of the cluster in a file"),
    "restore": _entry(
        "system.backup:restore", "Create a cluster from a backup, with this node as its manager"
    ),
    "support-bundle": _entry(
        "system.support_bundle:bundle", "Collect information for support, without secrets"
    ),
    "version": _entry("system.info:version", "Show the versions of command line and daemon"),
    "events": _entry("system.events:events", "Show events as they happen"),
}

ROOT: Final[CommandTree] = {
    "setup": _entry("machines.setup:setup", "Install swarmlet over ssh, and form a cluster"),
    "upgrade": _entry(
        "machines.rolling_upgrade:upgrade", "Install this version of swarmlet on all nodes"
    ),
    **CLUSTER,
    "node": GroupEntry(
        "Add, drain, reboot and remove machines",
        {
            "add": _entry(
                "machines.node_add:add", "Install swarmlet over ssh, and join the cluster"
            ),
            "ls": _entry("node.show:ls", "List nodes"),
            "ps": _entry("node.show:ps", "List the tasks of one node; task ls has those of all"),
            "inspect": _entry("node.show:inspect", "Show details of nodes"),
            "update": _entry("node.change:update", "Change a node's availability, role or labels"),
            "promote": _entry("node.change:promote", "Make nodes managers"),
            "demote": _entry("node.change:demote", "Make managers workers"),
            "lead": _entry("node.change:lead", "Make a manager the leader"),
            "drain": _entry("node.change:drain", "Move all tasks to other nodes"),
            "activate": _entry(
                "node.change:activate", "Let drained or paused nodes run new tasks again"
            ),
            "reboot": _entry("machines.reboot:reboot", "Reboot nodes over ssh, one at a time"),
            "rm": _entry("machines.removal:rm", "Remove nodes, or also swarmlet from a machine"),
        },
    ),
    "service": GroupEntry(
        "Scale, change, roll back and examine services",
        {
            "ls": _entry("service.ls:ls", "List services"),
            "ps": _entry("service.show:ps", "List the tasks of services, and their nodes"),
            "create": _entry("service.change:create", "Create a service"),
            "update": _entry(
                "service.change:update", "Change the image, variables, ports, limits or more"
            ),
            "edit": _entry("service.change:edit_by_hand", "Change a service in your editor"),
            "scale": _entry("service.change:scale", "Set the number of replicas"),
            "restart": _entry("stacks.lifecycle:service_restart", "Replace the tasks of services"),
            "stop": _entry("stacks.lifecycle:service_stop", "Stop services until you start them"),
            "start": _entry("stacks.lifecycle:service_start", "Start stopped services"),
            "promote": _entry("service.change:promote", "Take a release to its next step"),
            "rollback": _entry(
                "service.change:rollback", "Return to an earlier version of a service"
            ),
            "override": _entry(
                "service.change:override", "Let waiting work proceed despite a budget"
            ),
            "rm": _entry("service.change:rm", "Remove services and their tasks"),
            "inspect": _entry(
                "service.show:inspect", "Show the settings and variables of services"
            ),
            "logs": _entry("logs:service", "Show the logs of services"),
            "endpoints": _entry(
                "service.endpoints:endpoints", "Show the addresses of a service and of its tasks"
            ),
            "autoscale": _entry("autoscaling:autoscale", "Scale a service with its load"),
            "why": _entry("service.why:service", "Explain why a service does not run as asked"),
            "history": _entry(
                "service.show:history", "Show the changes of a service, and who made them"
            ),
        },
    ),
    "certificate": GroupEntry(
        "Manage the HTTPS certificates of routes",
        {
            "ls": _entry("https.certificate:ls", "List the certificates of routes"),
            "root": _entry(
                "https.certificate:root", "Print the root of the cluster's own CA for routes"
            ),
            "retry": _entry("https.certificate:retry", "Order certificates again after a failure"),
            "renew": _entry("https.certificate:renew", "Replace certificates and their keys now"),
        },
    ),
    "route": GroupEntry(
        "Show which host names lead to services, and the requests",
        {
            "ls": _entry(
                "https.route:ls", "List routes, their certificates, and where their names point"
            ),
            "logs": _entry("logs:route", "Show the requests of routes, from all nodes"),
        },
    ),
    "backup": GroupEntry(
        "Back up the whole cluster: state, images and volumes",
        {
            "enable": _entry(
                "cluster_backups.commands:enable", "Choose where to store backups, and start them"
            ),
            "now": _entry("cluster_backups.commands:now", "Back up everything now"),
            "check": _entry(
                "cluster_backups.commands:check", "Check that the backups can be restored"
            ),
            "ls": _entry("cluster_backups.commands:ls", "List the latest backup of each part"),
            "disable": _entry("cluster_backups.commands:disable", "Stop the backups"),
        },
    ),
    "notify": GroupEntry(
        "Send alerts about problems to a chat or a phone",
        {
            "add": _entry("notifications:add", "Add a URL that gets messages or heartbeats"),
            "ls": _entry("notifications:ls", "List receivers, failing deliveries and silences"),
            "rm": _entry("notifications:rm", "Remove receivers"),
            "test": _entry("notifications:send_test", "Send a test message"),
            "silence": _entry("notifications:silence", "Defer messages during planned work"),
            "unsilence": _entry("notifications:unsilence", "End a silence early"),
        },
    ),
    "job": GroupEntry(
        "Manage scheduled jobs",
        {
            "ls": _entry("schedules:ls", "List scheduled jobs"),
            "history": _entry("schedules:history", "Show the latest runs of a job"),
            "run": _entry("schedules:run", "Run a scheduled job now"),
            "stop": _entry("schedules:stop", "Stop the current runs of jobs"),
            "suspend": _entry("schedules:suspend", "Start no more scheduled runs of jobs"),
            "resume": _entry("schedules:resume", "Continue suspended jobs"),
        },
    ),
    "work": GroupEntry(
        "List, follow and cancel deployments and other long work",
        {
            "ls": _entry("work:ls", "List what is under way, or has stopped halfway"),
            "follow": _entry("work:follow", "Wait for the end of work, and say how it went"),
            "cancel": _entry("work:cancel", "Cancel work, so that it takes no further step"),
        },
    ),
    "task": GroupEntry(
        "Show what runs on which node: the containers of services",
        {
            "ls": _entry("task.show:ls", "List what runs on every node"),
            "inspect": _entry("task.show:inspect", "Show details of tasks"),
            "logs": _entry("logs:task", "Show the logs of tasks"),
            "restart": _entry("task.show:restart", "Stop tasks and start new ones in their place"),
            "exec": _EXEC,
            "why": _entry("service.why:task", "Explain the state of a task"),
        },
    ),
    "stack": GroupEntry(
        "Deploy, roll back and remove stacks: Compose files",
        {
            "deploy": _entry(
                "stacks.deploy:deploy", "Create or update a stack from a Compose file"
            ),
            "history": _entry("stacks.history:history", "Show the deployments of a stack"),
            "rollback": _entry("stacks.rollback:rollback", "Return a stack to an earlier version"),
            "ls": _entry("stacks.commands:ls", "List stacks"),
            "ps": _entry("stacks.commands:ps", "List the tasks of a stack"),
            "logs": _entry("logs:stack", "Show the logs of all tasks of a stack"),
            "restart": _entry("stacks.lifecycle:stack_restart", "Replace the tasks of stacks"),
            "stop": _entry("stacks.lifecycle:stack_stop", "Stop stacks until you start them"),
            "start": _entry("stacks.lifecycle:stack_start", "Start stopped stacks"),
            "services": _entry("stacks.commands:services", "List the services of a stack"),
            "rm": _entry("stacks.rm:rm", "Remove stacks"),
            "validate": _entry("stacks.config:validate", "Check stack files without a cluster"),
            "config": _entry(
                "stacks.config:config", "Show the merged stack file, with variables filled in"
            ),
        },
    ),
    "compose": GroupEntry(
        "Run this folder's Compose file, with the commands of docker compose",
        {
            "up": _entry("compose.up:up", "Create, update and start services"),
            "down": _entry("compose.down:down", "Remove services, and keep their data"),
            "ps": _entry("compose.ps:ps", "List the containers of services"),
            "logs": _entry("compose.logs:logs", "Show the logs of services"),
            "exec": _entry("compose.inside:execute", "Run a command in a running service"),
            "run": _entry("compose.run:run", "Run a one-off command, also before the first up"),
            "cp": _entry("compose.inside:copy", "Copy files into a service, or out of it"),
            "fetch": _entry("compose.folders:fetch", "Download the data of folders like ./data"),
            "restore": _entry("compose.folders:restore", "Replace the data of such a folder"),
            "restart": _entry("compose.start:restart", "Restart services with their changed files"),
            "stop": _entry("compose.down:stop", "Stop services until you start them"),
            "start": _entry("compose.start:start", "Start stopped services"),
            "rm": _entry("compose.down:rm", "Remove stopped services, and keep their data"),
            "history": _entry("compose.versions:history", "Show the project's deployments"),
            "rollback": _entry("compose.versions:rollback", "Return to an earlier version"),
            "pull": _entry("compose.images:pull", "Let the next up take the newest images"),
            "build": _entry("compose.images:build", "Build images, and push them to the cluster"),
            "config": _entry("compose.config:config", "Check the files, and show them merged"),
            "create": _entry("compose.up:create", "Create services, and do not start them"),
            "scale": _entry("compose.shortcuts:scale", "Set replicas until the next up"),
            "kill": _entry("compose.shortcuts:kill", "Stop services, or send them a signal"),
            "wait": _entry("compose.shortcuts:wait", "Wait for the end of services"),
            "ls": _entry("compose.lists:ls", "List the projects of the cluster"),
            "top": _entry("compose.lists:top", "List the processes of services"),
            "images": _entry("compose.lists:images", "List the images of the containers"),
            "port": _entry("compose.lists:port", "Show where a port is published"),
            "volumes": _entry("compose.lists:volumes", "List the volumes of the project"),
            "export": _entry("compose.export:export", "Write a container's files as an archive"),
            "stats": _entry("compose.shortcuts:stats", "Show the use of CPU and memory"),
            "version": _entry("compose.options:version", "Show the version of swarmlet"),
        },
        options=_CLI + "compose.options:project_options",
    ),
    "network": GroupEntry(
        "Manage networks",
        {
            "create": _entry("network.commands:create", "Create a network"),
            "ls": _entry("network.commands:ls", "List networks"),
            "inspect": _entry("network.commands:inspect", "Show details of networks"),
            "rm": _entry("network.commands:rm", "Remove networks"),
            "prune": _entry("network.commands:prune", "Remove all unused networks"),
            "why": _entry("network_policies:why", "Show whether policies allow a connection"),
            "plan": _entry("diagnostics:plan", "Show the forwarding plan of this node"),
            "doctor": _entry(
                "diagnostics:doctor", "Check the networks and connections of all nodes"
            ),
        },
    ),
    "volume": GroupEntry(
        "List, back up, restore and move the data of services",
        {
            "ls": _entry("volumes:ls", "List volumes and their copies"),
            "inspect": _entry("volumes:inspect", "Show details of volumes"),
            "move": _entry("volumes:move", "Move a volume and its tasks to another node"),
            "backup": _entry("volumes:backup", "Back up a volume"),
            "backups": _entry("volumes:backups", "List the backups of a volume"),
            "verify": _entry("volumes:verify", "Check that a service starts on its backup"),
            "restore": _entry("volumes:restore", "Restore a volume from a backup"),
            "cancel": _entry("volumes:cancel", "Cancel a move, a backup or a restore"),
            "rm": _entry("volumes:rm", "Remove volumes with their data"),
        },
    ),
    "image": GroupEntry(
        "Store images in the cluster, and learn how to find newer ones",
        {
            "push": _entry("images.commands:push", "Push an image to the cluster, for all nodes"),
            "ls": _entry("images.commands:ls", "List the cluster's images"),
            "rm": _entry("images.commands:rm", "Remove images from the cluster"),
            "login": _entry("images.commands:login", "Let docker push to the cluster on this node"),
        },
    ),
    "secret": _files("secret", "Manage secrets: files that only tasks can read"),
    "config": _files("config", "Manage configs: files for tasks"),
    "exec": _EXEC,
    "run": _entry("task.run:run", "Run a one-off command with a service's image and settings"),
    "cp": _entry("task.cp:copy", "Copy files into a task, or out of it"),
    "forward": _entry("task.forward:forward", "Bring a service's port to this machine"),
    "as-docker": _entry(
        "compose.as_docker:as_docker", "Run a script in which docker means the cluster"
    ),
    "logs": _entry("logs:logs", "Show the logs of services or stacks"),
    "restart": _entry("stacks.lifecycle:restart", "Replace the tasks of services or stacks"),
    "stop": _entry("stacks.lifecycle:stop", "Stop services or stacks until you start them"),
    "start": _entry("stacks.lifecycle:start", "Start stopped services or stacks"),
    "client": GroupEntry(
        "Give access to a colleague or a pipeline",
        {
            "create": _entry("access.clients:create", "Create the certificate of a client"),
            "ls": _entry("access.clients:ls", "List clients"),
            "renew": _entry("access.clients:renew", "Give a client another certificate"),
            "rm": _entry("access.clients:rm", "Revoke the certificates of clients"),
            "update": _entry("access.clients:update", "Change the role or stacks of a client"),
            "whoami": _entry("access.clients:whoami", "Show your own role and stacks"),
        },
    ),
    "grant": GroupEntry(
        "Give the deployers of a stack more rights",
        {
            "add": _entry("access.grants:add", "Grant ports, host names or more; set a quota"),
            "ls": _entry("access.grants:ls", "List grants"),
            "rm": _entry("access.grants:rm", "Withdraw grants"),
        },
    ),
    "system": GroupEntry("Show and free disk space; back up the cluster's state", SYSTEM),
    "context": GroupEntry(
        "Choose the cluster for your commands",
        {
            "create": _entry("context_commands:create", "Create a context: a name for a cluster"),
            "use": _entry("context_commands:use", "Set the current context"),
            "ls": _entry("context_commands:ls", "List contexts, and show which one is used"),
            "inspect": _entry("context_commands:inspect", "Show details of contexts"),
            "rm": _entry("context_commands:rm", "Remove contexts; their clusters continue"),
        },
    ),
    "import": _entry(
        "swarm_import.command:import_swarm", "Take over a Compose project or a Swarm with its data"
    ),
    "export": _entry(
        "stacks.export.command:export", "Write a stack with its data as a Compose project"
    ),
    "rebalance": _entry(
        "placement:rebalance", "Move tasks to where a new deployment would put them"
    ),
    "status": _entry("status:status", "List all problems of the cluster, the worst first"),
    "top": CommandEntry("swarmlet.tui.command:top", "Show the live dashboard"),
    "web": _entry("web:web", "Turn on the web page, and print a link that logs in"),
    "doctor": _entry("system.doctor:doctor", "Check this machine or all nodes, and fix problems"),
    "events": _entry("system.events:events", "Show events as they happen"),
    "audit": _entry("audit:audit", "Show who changed what, and what was refused"),
    "stats": _entry(
        "task.stats:stats", "Show CPU and memory: now, or the peaks of the last two days"
    ),
    "info": _entry("system.info:info", "Show the state of this node and its cluster"),
    "version": _entry("system.info:version", "Show the versions of command line and daemon"),
    "help": _entry("system.help:help_", "List all commands, or explain one"),
    "completion": _entry("system.info:completion", "Print the completion script of a shell"),
    "man": _entry("system.man:man", "Write man pages into a folder"),
    "playground": CommandEntry(
        "swarmlet.playground.cli:playground", "Run a test cluster on this machine"
    ),
    "dial-stdio": CommandEntry(
        _CLI + "system.dial_stdio:dial_stdio",
        "Connect stdin and stdout to the daemon, for ssh",
        hidden=True,
    ),
    "daemon": CommandEntry("swarmlet.daemon_command:command", "Run the daemon in the foreground"),
    "install": _entry(
        "system.install:install", "Set up the service, man pages and completion on this machine"
    ),
    "uninstall": _entry("system.install:uninstall", "Remove swarmlet from this machine"),
    "swarm": GroupEntry("Docker's names for the commands above", CLUSTER, hidden=True),
}

#: The heading of the commands for the commonest jobs. ``swarmlet --help`` shows only these.
CORE: Final = "Core commands"

#: The sections of ``swarmlet help``. A command that is in none stands under "Other commands".
COMMAND_HEADINGS: Final = {
    CORE: (
        "setup", "compose up", "status", "compose logs", "top", "compose rollback",
        "backup enable", "volume restore",
    ),
    "Daily commands": (
        "compose", "logs", "exec", "run", "restart", "stop", "start", "cp", "forward", "as-docker",
    ),
    "Applications": ("stack", "service", "task", "job", "route", "certificate"),
    "What applications use": ("volume", "secret", "config", "image", "network"),
    "Watching": ("work", "stats", "events", "audit", "notify", "web", "doctor", "info", "version"),
    "Cluster and machines": (
        "node", "backup", "upgrade", "update", "system", "rebalance", "import", "export",
    ),
    "Access": ("context", "client", "grant", "ca"),
    "On a node, by hand": (
        "install", "init", "join", "join-token", "leave", "unlock", "unlock-key", "daemon",
        "uninstall",
    ),
}  # fmt: skip


def entry_at(path: str) -> CommandEntry | GroupEntry | None:
    """Look up a command such as ``service ls`` in the tree of commands; None if unknown."""
    noun, _, verb = path.partition(" ")
    entry = ROOT.get(noun)
    if not verb:
        return entry
    return entry.verbs.get(verb) if isinstance(entry, GroupEntry) else None


_ENGINE: Final = (
    "swarmlet manages services, not single containers; "
    "for containers of this node: docker -H unix:///run/swarmlet/swarmlet.sock {}"
)

_ENGINE_COMMANDS: Final = (
    "attach", "create", "kill", "pause",
    "unpause", "wait", "rename", "rm", "ps", "diff", "commit",
    "port", "inspect", "images", "pull", "push", "build", "builder", "tag",
    "rmi", "save", "load", "history", "search", "login", "logout",
    "container", "plugin", "manifest", "trust", "buildx",
)  # fmt: skip

_NO_CLUSTER: Final = "it needs no cluster, so use Docker Compose itself"

#: The commands of Docker Compose that swarmlet lacks, each with the way to do its job.
COMPOSE_REFUSALS: Final = {
    "attach": "swarmlet compose logs -f shows the output, and swarmlet compose exec opens a shell",
    "bridge": _NO_CLUSTER,
    "commit": "write a Dockerfile, and run swarmlet compose build",
    "events": "swarmlet events shows those of all services",
    "pause": "a paused container would still get clients; use swarmlet compose stop",
    "publish": _NO_CLUSTER,
    "push": "swarmlet compose build pushes to the cluster; for a registry, use docker push",
    "unpause": "nothing is ever paused; swarmlet compose start follows a stop",
    "watch": "after a change, repeat swarmlet compose up -d --build",
}

#: The unsupported commands by path, mostly Docker's, each with the reason or the alternative.
NOT_SUPPORTED: Final = {
    **{name: _ENGINE.format(name) for name in _ENGINE_COMMANDS},
    **{f"compose {verb}": way for verb, way in COMPOSE_REFUSALS.items()},
    "checkpoint": "checkpoints are an experimental feature for single containers",
    **{f"network {verb}": _ENGINE.format(f"network {verb}") for verb in ("connect", "disconnect")},
    **{f"volume {verb}": _ENGINE.format(f"volume {verb}") for verb in ("create", "prune")},
    **{
        f"image {verb}": _ENGINE.format(f"image {verb}")
        for verb in ("build", "history", "import", "inspect", "load", "pull", "save", "tag")
    },
    "image prune": "swarmlet system prune removes unused images on all nodes",
    "context export": "a context is a folder: copy it (swarmlet context inspect shows its path)",
    "context import": "a context is a folder: copy it (swarmlet context inspect shows its path)",
    "context show": "swarmlet context ls shows which context is used, and why",
    "context update": "remove the context and create it again: swarmlet context rm, then context "
    "create",
    "raft": "swarmlet node ls shows the managers, swarmlet top --view raft shows their logs, "
    "swarmlet node lead chooses the leader",
}

_WINDOWS: Final = "it is for Windows, and all nodes run Linux"
_AUTO_COMPACTION: Final = "managers compact their log automatically, depending on its size"
_CA: Final = "the cluster has its own CA; swarmlet ca --rotate --ca-cert replaces it by yours"
_ADDRESSES: Final = "the cluster assigns the addresses of tasks; --subnet and --ip-range limit them"
_CONFIG_ONLY: Final = "networks that only hold settings are not supported yet"

#: Docker's options that swarmlet does not have, and why.
NO_OPTIONS: Final = {
    "--config-from": _CONFIG_ONLY,
    "--config-only": _CONFIG_ONLY,
    "--credential-spec": _WINDOWS,
    "--details": "each line already shows its task and its node",
    "--driver": "the cluster stores secrets itself; --template-driver is for templates",
    "--external-ca": _CA,
    "--ipam-driver": _ADDRESSES,
    "--ipam-opt": _ADDRESSES,
    "--ipv4": "networks always have IPv4",
    "--ipv6": "IPv6 in overlay networks is not supported yet",
    "--isolation": _WINDOWS,
    "--max-snapshots": _AUTO_COMPACTION,
    "--no-resolve": "log lines always show names; --raw leaves them out",
    "--previous": "the logs of earlier tasks are included; swarmlet task logs shows one task's",
    "--scope": "the driver decides it: overlay networks span all nodes",
    "--skip-interpolation": "the output shows what would be deployed, with variables filled in",
    "--snapshot-interval": _AUTO_COMPACTION,
}

#: Flags that Docker also takes as ``--flag=false``, and what to write here.
FLAGS_WITHOUT_VALUE: Final = {
    "--detach": "write --detach alone, or leave it out",
    "--interactive": "leave it out; for a command that must not read stdin, add </dev/null",
}

#: Docker's aliases of subcommands.
ALIASES: Final = {"list": "ls", "remove": "rm", "up": "deploy", "down": "rm"}

#: Commands that always ask the cluster, and whose imports take as long as a connection by ssh.
CONNECT_WHILE_LOADING: Final = frozenset({"compose up", "stack deploy"})
