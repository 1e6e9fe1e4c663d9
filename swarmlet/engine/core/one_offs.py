"""How a one-off's container differs from a task's, and what its failed start means. Pure."""

from swarmlet.engine.core import convert
from swarmlet.engine.core.attachments import DETACHED_LABEL
from swarmlet.model.json_types import JsonObject
from swarmlet.rpc.one_offs import StartOneOff


def one_off_body(body: JsonObject, start: StartOneOff, *, owns_data: bool) -> JsonObject:
    request = start.request
    body = body | {
        # None of the service's own labels: a proxy such as Traefik would send it clients.
        "Labels": {
            convert.ATTACHED_LABEL: start.task.task_id,
            convert.ONE_OFF_LABEL: convert.OWNS_DATA if owns_data else "true",
        },
        "Healthcheck": {"Test": ["NONE"]},
        "Tty": request.tty,
        "OpenStdin": True,
        "StdinOnce": True,  # or the input's EOF would end the output, and not reach the command
        "AttachStdin": True,
        "AttachStdout": True,
        "AttachStderr": True,
    }
    if request.detach:
        body["Labels"][DETACHED_LABEL] = start.task.task_id
    if request.detach and request.runs_in_background:
        body["StdinOnce"] = False
        host = body["HostConfig"] | {"AutoRemove": request.detach.auto_remove}
    else:
        # Its output may be a dump of the database, which must neither fill the disk nor be shipped.
        host = body["HostConfig"] | {"LogConfig": {"Type": "none"}}
    if request.tty and request.console_size:
        host["ConsoleSize"] = list(request.console_size)
    if request.image:
        host |= {"PidMode": f"container:{start.beside}", "Privileged": request.privileged}
    body["HostConfig"] = host
    return convert.in_namespace_of(body, start.beside) if start.beside else body


def status_of_bad_command(refusal: str) -> int | None:
    """The exit status, 126 or 127, for a command that could not start; None for other errors.

    Only runc's and crun's words tell: Podman records no exit code for it.
    """
    text = refusal.lower()
    if "exec: " not in text and "executable" not in text:
        return None
    return 127 if "not found" in text or "no such file" in text else 126


def user_of(status: str) -> str:
    """``UID:GID`` from the text of ``/proc/PID/status``."""
    fields = dict(line.split()[:2] for line in status.splitlines() if line[:4] in {"Uid:", "Gid:"})
    return f"{fields['Uid:']}:{fields['Gid:']}"
