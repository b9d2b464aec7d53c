"""Broker adapters: one package for each broker, and the code that they share."""
