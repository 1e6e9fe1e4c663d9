"""Starts the relay's process."""

import sys

from swarmlet.net.relay.main import main

if __name__ == "__main__":
    sys.exit(main())
