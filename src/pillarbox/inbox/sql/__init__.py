"""The consumer's tables: what was applied, and effects outside."""
