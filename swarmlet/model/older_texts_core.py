"""Reads facts from the texts that older releases stored or sent in place of a field."""


def run_has_only_exit_code(message: str, exit_code: int | None) -> bool:
    """Whether the message of a scheduled run says no more than its exit code (0.2.0 to 0.4.0)."""
    return message == f"non-zero exit ({exit_code})"
