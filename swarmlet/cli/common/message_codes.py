"""The only place that derives facts from the wording of a daemon's messages.

These facts have no code: daemons of swarmlet 0.1 and 0.2 send only the text, or the cluster stores
only the text. So the wording that is matched here must not change.
"""

from swarmlet.model.json_types import Json


def is_only_exit_code(run: Json) -> bool:
    """Whether the message of a job's run only repeats its exit code."""
    return bool(run["Message"] == f"non-zero exit ({run['ExitCode']})")
