"""The handlers, by resource. :mod:`.table` lists every route."""
