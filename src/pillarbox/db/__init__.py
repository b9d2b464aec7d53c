"""Database access that all features share: engines, the schema, migrations and dialects."""
