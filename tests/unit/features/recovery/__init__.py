"""Tests of the routes and the leader task of a recovery."""
