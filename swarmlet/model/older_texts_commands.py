"""Reads facts from the answers of older daemons, which sent them only as text."""


def warning_with_guard_kept(warning: str) -> str:
    """Turn a warning that a route loses a guard, as 0.4 words it, into one that it keeps it."""
    return warning.replace("is no longer guarded", "stays guarded")


def is_gap_until_return(gap: str) -> bool:
    """Whether a line of a reboot's outlook, as 0.4 words it, lasts until the node is back."""
    return gap.endswith(", until the node is back")


def volume_lacks_target(drain_line: str) -> bool:
    """Whether a line about a drain, as 0.2 to 0.4 word it, says that no node can take a volume."""
    return "waiting for a node" in drain_line


def errors_of_slot(message: str) -> tuple[str, ...]:
    """The errors that 0.2 to 0.4 join to the message of a slot, among them those of its checks."""
    return tuple(message.split("; "))
