"""Network policies: explains their verdicts, and counts their refusals."""
