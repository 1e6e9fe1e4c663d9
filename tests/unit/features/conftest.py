from tests.unit.api.conftest import api, backend, engine

__all__ = ["api", "backend", "engine"]
