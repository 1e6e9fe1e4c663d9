"""The whole cluster in virtual time; docs/design/simulation.md describes it."""
