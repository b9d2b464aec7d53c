"""The SQL that selects, archives and deletes old events and inbox records."""
