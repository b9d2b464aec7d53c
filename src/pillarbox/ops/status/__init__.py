"""Report the health of relays and consumers, for `pillarbox status`, the dashboard and the metrics."""
