"""Network diagnostics: the checks of ``network doctor``, and the connection counts of tasks."""
