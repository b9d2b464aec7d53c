"""Text for people: log records, the masking of secrets, English wording and marks for translation."""
