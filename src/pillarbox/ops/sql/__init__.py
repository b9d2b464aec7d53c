"""The SQL statements behind the operator commands and the dashboard."""
