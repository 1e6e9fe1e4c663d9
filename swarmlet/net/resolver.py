"""Starts the resolver's process. Daemons of all releases know it by this module's name."""

import sys

from swarmlet.net.dns.main import main

if __name__ == "__main__":
    sys.exit(main())
