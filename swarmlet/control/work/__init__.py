"""Derives one list of long-running operations from the records that each kind keeps."""
