"""The examples and notes in the help of each group of commands."""

from typing import Final

#: The examples at the end of each group's help.
GROUP_EXAMPLES: Final = {
    "work": ("swarmlet work ls", "swarmlet work follow shop"),
    "certificate": ("swarmlet certificate ls", "swarmlet certificate root > root.pem"),
    "volume": ("swarmlet volume ls", "swarmlet volume move shop_data wrk-2"),
    "swarmlet": (
        "swarmlet setup root@203.0.113.1",
        "swarmlet compose up --wait",
        "swarmlet compose up --rehearse   # try an update on a copy of the data",
    ),
    "node": ("swarmlet node ls", "swarmlet node add root@203.0.113.4"),
    "service": ("swarmlet service create --name web --replicas 3 nginx:1.29",),
    "backup": (
        "swarmlet backup enable --env-file backup.env s3:https://s3.example.com/prod",
        "swarmlet backup ls",
    ),
    "notify": ("swarmlet notify add https://ntfy.sh/TOPIC", "swarmlet notify test"),
    "route": ("swarmlet route ls",),
    "job": ("swarmlet job ls", "swarmlet job history shop_backup"),
    "task": ("swarmlet task ls --filter service=shop_web",),
    "stack": ("swarmlet stack deploy -c shop.yml shop",),
    "compose": ("swarmlet compose up -d", "swarmlet compose -f production.yml logs -f web"),
    "network": ("swarmlet network create backend", "swarmlet network ls"),
    "image": ("swarmlet image push app:2", "swarmlet image ls"),
    "secret": ("swarmlet secret create site.key ./site.key",),
    "config": ("swarmlet config create site.conf ./site.conf",),
    "client": ("swarmlet client create laptop --out ~/.docker",),
    "grant": ("swarmlet grant add shop --host shop.example.com", "swarmlet grant ls"),
    "context": (
        "swarmlet context create prod tcp://mgr-1 tcp://mgr-2 --certs ~/laptop",
        "swarmlet context create lab ssh://root@lab-1",
        "swarmlet --context prod service ls",
    ),
    "swarm": ("sudo swarmlet swarm init",),
    "system": ("swarmlet system prune", "swarmlet system backup /backup/prod.swarm"),
}

#: What people look for in a group's help, and would not find among its commands.
GROUP_NOTES: Final = {
    "backup": "To restore a whole cluster from its backups, use swarmlet setup. To restore one "
    "volume, use swarmlet volume restore. swarmlet system backup saves only the state, in a file.",
    "certificate": "Each route gets its certificate by itself; see swarmlet route --help.",
    "compose": "Put replicas, HTTPS and backups into compose.swarmlet.yml, which is merged last. "
    "Other commands call the project a stack, and its service web PROJECT_web.",
    "config": "A config cannot change. If it comes from a stack file, the next deployment "
    "replaces it. Otherwise create a new one, and give it to the service with service update "
    "--config-rm and --config-add.",
    "image": "compose up --build builds and pushes. For a private registry, use docker login and "
    "compose up --with-registry-auth. To see whether there are newer images: compose pull.",
    "job": "A scheduled job is a service, so service logs, update and rm apply. To create one: "
    "service create --mode replicated-job --schedule CRON. For a command that runs only once, use "
    "swarmlet run.",
    "route": "A route leads a host name to a service, by HTTPS. To add one, put this under the "
    "service's deploy in the Compose file: x-swarmlet: {http: {hosts: [NAME], port: PORT}}",
    "secret": "A secret cannot change. If it comes from a stack file, the next deployment "
    "replaces it. Otherwise create a new one, and give it to the service with service update "
    "--secret-rm and --secret-add. To read one: swarmlet exec SERVICE cat /run/secrets/NAME.",
    "service": "A service keeps containers of one image running. The service web of the stack shop "
    "is called shop_web.",
    "volume": "A node creates a volume when a service mounts it. To back up all volumes, use "
    "swarmlet backup enable. For copies and per-service backups, see the options --volume-* and "
    "--backup-* of service update. To copy files in or out, use swarmlet cp.",
}
