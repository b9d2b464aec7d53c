"""The statements of a reconciliation: on its scratch file, and those that the user passes."""
