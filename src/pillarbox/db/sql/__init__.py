"""The queries that several packages share. All other SQL is in the package of its feature."""
