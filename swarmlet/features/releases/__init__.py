"""Canary releases: rollouts in steps that are judged by their traffic."""
