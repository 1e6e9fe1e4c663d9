"""What the objects of Docker's API have in common.

Fields are sent in the order of their declaration. They have defaults, and the word of an enum is a
plain string, so that a command also reads the answers of earlier and later releases.
"""

from typing import Generic, NamedTuple, TypeVar

from swarmlet.model.api_parts import Part, always
from swarmlet.model.json_types import JsonObject

T = TypeVar("T")

#: The form of an object's spec. Commands read it as a struct of :mod:`swarmlet.model.specs`. The
#: daemon sends JSON, because Docker's clients expect empty values which those structs leave out.
SpecForm = TypeVar("SpecForm")


class ObjectVersion(Part, frozen=True):
    index: int = always(0)


class JobIteration(Part, frozen=True):
    index: int = 0


class Stored(Part, frozen=True):
    """The first fields of each object that the cluster stores."""

    id: str = always("")
    version: ObjectVersion = ObjectVersion()
    created_at: str = ""
    updated_at: str = ""


class Created(Part, frozen=True):
    """The answer to the creation of a service, a secret or a config."""

    id: str


class NamedSpec(Part, frozen=True):
    name: str = always("")
    labels: dict[str, str] = always({})


class ApiObject(Stored, frozen=True):
    """A service, secret or config, for a reader who needs only its name and its labels."""

    spec: NamedSpec = NamedSpec()


class _State(Part, frozen=True):
    state: str = ""


class ApiState(Part, frozen=True):
    """Only the state of a node or a task, so that it also fits whatever a Docker Swarm answers."""

    id: str = ""
    service_id: str = ""
    node_id: str = ""
    status: _State = _State()


class TlsInfo(Part, frozen=True):
    trust_root: str = ""
    cert_issuer_subject: str = ""
    cert_issuer_public_key: str = ""


class Kind(NamedTuple, Generic[T]):
    """A type of API object, together with the URL path that lists such objects."""

    path: str
    type: type[T]


class Editable(NamedTuple, Generic[T]):
    """An API object in two forms: typed, and as complete JSON to print or write back.

    ``details`` lacks the fields that only a later release knows. Writing it back would erase them.
    """

    details: T
    document: JsonObject

    @property
    def spec_json(self) -> JsonObject:
        spec: JsonObject = self.document["Spec"]
        return spec
