"""The types of decoded JSON. Code that decides something converts them to a typed object first."""

from typing import Any

#: Any decoded value; its reader knows the shape from the API that it came from.
Json = Any

JsonObject = dict[str, Any]
