"""Read the binary log of MySQL and MariaDB, using PyMySQL."""
