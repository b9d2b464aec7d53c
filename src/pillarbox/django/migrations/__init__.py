"""Django's migrations: each runs our own, up to those of this release."""
