"""PostgreSQL: logical replication by pgoutput, on psycopg 3."""
