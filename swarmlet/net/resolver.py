"""Starts the resolver's process (:mod:`swarmlet.net.dns.main`) with few and small imports."""

import sys
from importlib.util import find_spec

from swarmlet.runtime import small_imports

if __name__ == "__main__":
    if find_spec("_sha1"):  # hashlib then works without OpenSSL; the resolver computes no hash
        sys.modules.setdefault("_hashlib", None)  # type: ignore[arg-type]
    # dnspython reads the metadata of packages only to find optional features.
    unused = ("ssl", "tempfile", "msgpack", "importlib.metadata")
    with small_imports.skip_unused_imports(*unused), small_imports.drop_documentation():
        from swarmlet.net.dns.main import main
    sys.exit(main())
