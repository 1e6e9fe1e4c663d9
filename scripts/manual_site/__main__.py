"""Build the manual as a site with search. A broken link or anchor fails the build."""

import argparse
import os
import sys
from pathlib import Path

from scripts.manual_site.build import build_site

CHECKOUT = Path(__file__).resolve().parents[2]


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/site", description=__doc__)
    parser.add_argument(
        "--serve",
        nargs="?",
        const=8000,
        type=int,
        metavar="PORT",
        help="then show the site at 127.0.0.1, by default on port 8000",
    )
    port = parser.parse_args().serve
    site = build_site(CHECKOUT, CHECKOUT / "build/manual")
    print(f"The site is in {site}", flush=True)
    if port is not None:
        server = ["-m", "http.server", "--bind", "127.0.0.1", "--directory", str(site), str(port)]
        os.execv(sys.executable, [sys.executable, *server])


main()
