"""The commands of ``python -m bench``, one per module."""
