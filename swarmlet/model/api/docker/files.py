"""The form of secrets and configs in the replies of Docker's API."""

from typing import Final

from swarmlet.model.api.docker.base import Kind, Stored
from swarmlet.model.specs import SecretSpec


class ApiFileSpec(SecretSpec, frozen=True):
    #: The content of a config in base64. That of a secret is never sent.
    data: str | None = None


class ApiFile(Stored, frozen=True):
    spec: ApiFileSpec = ApiFileSpec()


SECRETS: Final = Kind("/secrets", ApiFile)
CONFIGS: Final = Kind("/configs", ApiFile)
