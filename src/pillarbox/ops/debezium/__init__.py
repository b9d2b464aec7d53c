"""Let a Debezium connector publish the outbox instead of the relays. `manager` implements `pillarbox debezium`."""
