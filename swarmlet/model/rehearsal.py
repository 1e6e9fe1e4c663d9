"""What users are told of a rehearsal: a restored cluster that cannot harm the real one.

The fact is ``Cluster.is_rehearsal``. docs/design/recovery.md lists the features that obey it.
"""

from typing import Final

from swarmlet.errors import FailedPrecondition

NOTICE: Final = (
    "This cluster is a rehearsal: it saves no backups, sends no messages, and its tasks reach "
    "nothing outside."
)


def refusal(omits: str) -> FailedPrecondition:
    """The error for a request that a rehearsal refuses, since it would reach outside.

    ``omits`` completes the message, as in "saves no backups".
    """
    return FailedPrecondition(
        f"this cluster is a rehearsal, which {omits}", advice="run the command on the real cluster"
    )
