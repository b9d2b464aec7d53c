"""Read PostgreSQL's write-ahead log through logical replication, using pgoutput and psycopg 3."""
