"""The volumes of a removed stack, on all nodes."""

from typing import Any, Final

from swarmlet.cli.app import App
from swarmlet.cli.problems import PartialFailure
from swarmlet.client import quote_segment

Json = Any

#: Seconds until nodes have removed the last containers that have a volume, unless it is said.
PATIENCE: Final = 60.0

#: Seconds between two tries.
_POLL: Final = 0.5


def remove_volumes(app: App, stack: str, limit: float | None) -> None:
    """Remove them. Raises PartialFailure with what is left, when the time is over."""
    client = app.client_with_timeout(timeout=PATIENCE)
    start = app.monotonic()
    while True:
        failed = []
        for outcome in client.delete(f"/swarmlet/stacks/{quote_segment(stack)}/volumes"):
            if outcome["Error"]:
                failed.append(outcome)
            else:
                app.note(f"Removing volume {outcome['Name']} on {outcome['Node']}")
        in_use = [outcome for outcome in failed if outcome["Name"]]
        if not in_use or app.monotonic() - start > (PATIENCE if limit is None else limit):
            break
        app.sleep(_POLL)
    if failed:
        first = failed[0]
        subject = f"volume {first['Name']} on {first['Node']}" if first["Name"] else first["Node"]
        raise PartialFailure(
            f"volumes of {stack} may be left on {len({outcome['Node'] for outcome in failed})} "
            "nodes",
            why=f"{subject}: {first['Error']}",
            advice=f"solve that, then repeat: swarmlet stack rm --yes --volumes {stack}",
        )
