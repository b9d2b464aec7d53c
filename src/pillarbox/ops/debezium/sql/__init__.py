"""The statements for Debezium: on each kind of server, and on the events that it has published."""
