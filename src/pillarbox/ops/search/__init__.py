"""Search for events: `pillarbox find`, `trace` and `reconcile`."""
