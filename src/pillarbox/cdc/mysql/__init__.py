"""MySQL and MariaDB: the binary log, on PyMySQL."""
