"""Run the real databases and brokers for this checkout's tests: `python -m services up`.

A test injects a fault by naming a server process (`kafka2`, `postgres`, ...):

    from services import faults

    with faults.killed("kafka2", "kafka3"):   # SIGKILL; both are restarted after the block
        ...
    with faults.stopped("rabbitmq"):          # SIGSTOP, then SIGCONT
        ...

`kill`, `start`, `stop` and `cont` perform the individual steps. A test that breaks a shared server needs the marker
`fault`, so that it runs apart from other tests. It must skip if the server is not in `control.running()`.
"""
