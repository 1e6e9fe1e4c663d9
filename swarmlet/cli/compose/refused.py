"""The commands of Docker Compose that swarmlet lacks. Options are refused beside their commands."""

from typing import Final

_NO_CLUSTER: Final = "it needs no cluster, so use Docker Compose itself"

#: Each with the way to do its job.
REFUSED_COMMANDS: Final = {
    "attach": "swarmlet compose logs -f shows the output, and swarmlet compose exec opens a shell",
    "bridge": _NO_CLUSTER,
    "commit": "write a Dockerfile, and run swarmlet compose build",
    "events": "swarmlet events shows those of all services",
    "export": "swarmlet compose cp SERVICE:/ - writes an archive of the container's files",
    "pause": "a paused container would still get clients; use swarmlet compose stop",
    "publish": _NO_CLUSTER,
    "push": "swarmlet compose build pushes to the cluster; for a registry, use docker push",
    "unpause": "nothing is ever paused; swarmlet compose start follows a stop",
    "watch": "after a change, repeat swarmlet compose up -d --build",
}
