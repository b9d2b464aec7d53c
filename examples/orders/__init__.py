"""Orders and stock: two services with separate databases that communicate through RabbitMQ. See README.md."""
