"""The repairs that have statements of their own."""
