"""The values that pass between the leader and its ACME client, which loads late."""

from typing import NamedTuple

from swarmlet.control.https.certificate_orders import AcmeProblem


class AcmeAccount(NamedTuple):
    """What a session needs to reach and use an account. ``key`` is PEM."""

    directory: str
    key: str
    email: str = ""
    #: The file with the certificates that verify the CA's server; "" for the public ones.
    ca_file: str = ""
    #: The key identifier and the HMAC key of an external account binding.
    binding: tuple[str, str] | None = None

    def __repr__(self) -> str:
        return f"<AcmeAccount at {self.directory}>"


class RemoteOrder(NamedTuple):
    """An order at the CA: its chain once it is issued, or the CA's pause in nanoseconds."""

    chain: str = ""
    retry_after: int = 0


class AcmeFailed(Exception):
    def __init__(self, problem: AcmeProblem) -> None:
        super().__init__(problem.message)
        self.problem = problem
