"""Reads what earlier releases stored about volumes only as text."""


def is_backup_to(result_message: str, repository: str) -> bool:
    """Whether the result of a backup names this repository.

    0.2.0 kept no other record of it, and neither do later releases while they write its format.
    The text is "backed up as ID to PLACE on node NAME", perhaps with a remark after ID or PLACE.
    """
    return any(f" to {repository}{end}" in result_message for end in (" ", ", "))
