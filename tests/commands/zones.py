"""The time zone in which commands read and print times."""

import os
import time
from contextlib import contextmanager
from unittest import mock

#: Spelled out, so that it needs no database of zones.
BERLIN = "CET-1CEST,M3.5.0,M10.5.0/3"


@contextmanager
def time_zone(zone: str):
    try:
        with mock.patch.dict(os.environ, TZ=zone):
            time.tzset()
            yield
    finally:
        time.tzset()
