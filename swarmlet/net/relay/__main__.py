"""Starts the relay's process (:mod:`.main`) with few and small imports."""

import sys

from swarmlet.runtime import small_imports

if __name__ == "__main__":
    with small_imports.skip_unused_imports(), small_imports.drop_documentation():
        from swarmlet.net.relay.main import main
    sys.exit(main())
