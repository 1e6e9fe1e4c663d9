"""Imports what every manager needs. The leader's code follows when a manager first leads."""

# ruff: noqa: F401

import swarmlet.consensus.driver
import swarmlet.manager.manager
import swarmlet.node.autolock
