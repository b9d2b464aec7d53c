"""Open and guard the transaction in which a handler's writes commit together with the inbox record."""
