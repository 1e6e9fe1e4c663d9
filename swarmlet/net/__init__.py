"""Forwarding and DNS. :mod:`.forwarder` makes the kernel hold what :mod:`.plan` says."""
