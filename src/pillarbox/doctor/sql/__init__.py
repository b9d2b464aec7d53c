"""What the doctor reads of a database. Nothing here writes, and no statement costs more as the history grows."""
