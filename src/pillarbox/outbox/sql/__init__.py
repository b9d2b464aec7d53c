"""Writing events: the statements of one ``add``."""
