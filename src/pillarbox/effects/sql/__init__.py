"""The SQL that records external effects."""
