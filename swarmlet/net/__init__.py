"""Forwarding and DNS. :mod:`.forwarder` applies the result of :mod:`.plan` to the kernel."""
