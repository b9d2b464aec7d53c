"""The Avro and Protobuf codecs, and JSON Schemas. The rest of Pillarbox knows the codecs only as a `Codec`.

They use Confluent's serializers, which check less, because our own would need much more code and special cases in the
relay and the consumer. The outbox stores the final bytes with the schema ID, so only a producer needs the registry to
publish, at its start-up.
"""
