"""Reads facts from the sentences of older releases, which sent and stored no field for them."""

from collections.abc import Iterable


def service_blamed_by_deployment(message: str, services: Iterable[str]) -> str:
    """The one of these services that a failed deployment's message begins with; "" if none.

    Managers of 0.3 and 0.4 wrote "NAME: reason", and their clients also "NAME did not …".
    """
    return next((name for name in services if message.startswith((f"{name}:", f"{name} "))), "")
