"""The code that relies on confluent-kafka's internals. Guarantee: an invalid header cannot crash a consumer."""

import gc
import operator
from typing import cast

from confluent_kafka import Message

from pillarbox.support.process.dependencies import private_api

Headers = list[tuple[str, str | bytes | None]]


@private_api("confluent-kafka", "read a record with an invalid header name")
def repair_headers(message: Message) -> Headers:
    """Replace the client's cached headers after it failed to decode a name.

    confluent-kafka raises on the first call to ``headers()``. It also caches the list of headers, with a NULL pointer
    in place of that name, and reading the name crashes the interpreter. ``gc.get_referents`` finds such a (name, value)
    pair safely: it skips NULL pointers, so it returns one object instead of two.
    """
    try:
        cached = cast("Headers", operator.call(message.headers) or [])
    except (SystemError, UnicodeDecodeError):  # this version of the client caches nothing
        return []

    repaired: Headers = []
    for pair in cached:  # Do not unpack the pair, because that would read its name.
        has_name = len(gc.get_referents(pair)) == 2
        if has_name:
            repaired.append(pair)
        else:
            repaired.append(("\ufffd", pair[1]))

    message.set_headers(repaired)
    return repaired
