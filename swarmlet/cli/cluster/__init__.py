"""Commands about the cluster itself: membership, settings, CA, autolock, API clients."""
