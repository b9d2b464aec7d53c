"""The Avro and Protobuf codecs, and JSON Schemas. The rest of Pillarbox knows the codecs only as a `Codec`."""
