"""The fault lab: it injects faults between a database and a broker, and counts the lost and duplicated messages.

Start with `model`, which defines the lab's terms and data types. Each command has a package:

* `matrix`: `pillarbox lab run`. It tests the programs in `strategies` and `consumers`, and `report` shows the results.
* `soak`: `pillarbox lab soak`, which injects random faults under load.
* `kafka`: `pillarbox lab kafka`, which tests the guarantees of Kafka's producer.
* `mistakes`: `pillarbox lab mistakes`, which runs common mistakes next to the correct code.
* `demo`: `pillarbox demo`.

The commands share `sandboxes` (temporary databases and topics), `processes` (child processes that can be paused and
killed) and `proxy` (network faults).
`conformance` is for testing a broker adapter.
"""
