"""Budgets: how many members of a service must serve during planned work."""
