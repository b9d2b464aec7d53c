"""The rules that SQLAlchemy and Django share."""
