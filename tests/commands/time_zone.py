"""Sets the time zone in which commands print, which is one for the whole process."""

import time
from contextlib import contextmanager
from unittest import mock


@contextmanager
def time_zone(name: str):
    try:
        with mock.patch.dict("os.environ", TZ=name):
            time.tzset()
            yield
    finally:
        time.tzset()
