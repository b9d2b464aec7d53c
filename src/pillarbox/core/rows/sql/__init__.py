"""The statements of published rows."""
