"""The sessions and connections that an application passes in, on which events and inbox records are written."""
