"""Experiments that show the guarantees and limits of Kafka's idempotent producer and its ``acks`` settings.

``idempotence`` and ``replicas`` define the experiments, ``runner`` runs them, and ``experiment`` holds their results.
"""
