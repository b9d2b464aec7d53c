"""Check that a publisher refuses to work in a forked child process."""

import os

from pillarbox.brokers.publishing import Confirmed, Publisher
from pillarbox.errors import UsedAfterForkError
from pillarbox.events.destination import Destination
from pillarbox_lab.conformance.publisher_harness import message

REFUSED, WORKED, OTHER = 0, 1, 2


def assert_refused_after_fork(publisher: Publisher, destination: Destination, *, confirmed: bool = True) -> None:
    publisher.publish([message(destination)])
    child = os.fork()
    if child == 0:
        status = OTHER
        try:
            publisher.publish([message(destination)])
            status = WORKED
        except UsedAfterForkError:
            publisher.close()  # must neither hang nor harm the parent's connection
            status = REFUSED
        finally:
            os._exit(status)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == REFUSED
    (outcome,) = publisher.publish([message(destination)])
    assert isinstance(outcome, Confirmed) or not confirmed
    publisher.close()
