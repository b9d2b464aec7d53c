-- The user for the MySQL and MariaDB servers of compose.yaml. It needs to create a database for each test.
CREATE USER IF NOT EXISTS pillarbox@'%' IDENTIFIED BY 'pillarbox';
GRANT ALL ON *.* TO pillarbox@'%' WITH GRANT OPTION;
CREATE DATABASE IF NOT EXISTS pillarbox;
