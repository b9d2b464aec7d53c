"""An app whose models publish their changes."""
