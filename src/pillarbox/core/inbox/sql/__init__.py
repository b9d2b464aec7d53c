"""The SQL of the inbox: its records, parked events, holds and claims, and what each consumer reports."""
