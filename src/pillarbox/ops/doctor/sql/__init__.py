"""The doctor's database queries. They only read, and their cost does not grow with the size of the outbox."""
