"""Code that depends on the internals of SQLAlchemy or of one database driver."""
