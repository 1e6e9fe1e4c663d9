"""The types shared by the leader and its ACME client, which is imported lazily."""

from typing import Final, NamedTuple

from swarmlet.control.https.certificate_orders import AcmeProblem
from swarmlet.model.https.certificates import Confidential
from swarmlet.runtime.plain_text import one_line

#: Long enough for the link with which Let's Encrypt lets a user end the pause of a name.
MAX_MESSAGE: Final = 1500


class AcmeAccount(Confidential, frozen=True):
    """What a session needs to reach and use an account. ``key`` is PEM."""

    directory: str
    key: str
    email: str = ""
    #: The file with the certificates that verify the CA's server; "" for the public ones.
    ca_file: str = ""
    #: The key identifier and the HMAC key of an external account binding.
    binding: tuple[str, str] | None = None


class RemoteOrder(NamedTuple):
    """An order at the CA: its chain once it is issued, or the CA's pause in nanoseconds."""

    chain: str = ""
    retry_after: int = 0
    #: Why the last validation failed, while the CA goes on trying.
    error: str = ""


class AcmeFailed(Exception):
    def __init__(self, problem: AcmeProblem) -> None:
        self.problem = problem._replace(message=one_line(problem.message[:MAX_MESSAGE]))
        super().__init__(self.problem.message)
