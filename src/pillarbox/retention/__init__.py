"""Deletes or archives published events and old inbox records."""
