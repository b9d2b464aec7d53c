"""The exception classes of Pillarbox and the lab, which the error reference must cover."""

import inspect

from pillarbox import errors
from pillarbox.errors import PillarboxError
from pillarbox_lab import errors as lab_errors

BASES = (
    errors.SetupError,
    errors.EventError,
    errors.TransactionError,
    errors.DatabaseError,
    errors.BrokerError,
    errors.ConsumerError,
    errors.OperationError,
    errors.FaultInjectionError,
)
WITH_INHERITED_CODE = (errors.MalformedMessageError, errors.UnknownTaskError)
CLASSES = [
    cls
    for module in (errors, lab_errors)
    for _, cls in inspect.getmembers(module, inspect.isclass)
    if issubclass(cls, PillarboxError) and cls not in (PillarboxError, *BASES, *WITH_INHERITED_CODE)
]
