"""The routes below ``/swarmlet/``, with their requests and replies (:mod:`..api_routes`)."""
