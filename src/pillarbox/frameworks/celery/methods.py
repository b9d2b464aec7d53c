"""Lets ``delay`` take ``task.delay``, ``task.apply_async`` or ``app.send_task``, or a test's mock of one of them.

``delay`` calls that method itself, so a mock gets its usual call. Converting the call to a signature would change the
message: a signature uses a local task's queue and class where ``send_task`` does not.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from celery import Celery, Signature, Task

from pillarbox.errors import InvalidEventError
from pillarbox.support.introspection import get_result_id, has_mocked_method, is_method_named, is_mock

_POSITIONAL_PARAMETERS: Final = {"apply_async": ("args", "kwargs"), "send_task": ("name", "args", "kwargs")}


class MethodCall(Signature):  # type: ignore[misc]
    """A signature that is sent by calling the application's own method, with unchanged arguments.

    An ordinary signature can build another message. It skips an override of ``delay``, and it applies a local task's
    queue and class where ``send_task`` does not.

    Attributes:
        is_by_name: The method is ``send_task``, which does not call the task's class.
    """

    def __init__(self, signature: Signature, send: Callable[[], Any], *, is_by_name: bool = False) -> None:
        super().__init__(signature, app=signature.app)
        self.is_by_name = is_by_name
        self._send = send

    def apply_async(self) -> Any:
        """Call the method."""
        return self._send()


def sign_method_call(method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Signature | None:
    """Return a signature for ``method(*args, **kwargs)``, or None if it is not one of Celery's three methods."""
    owner: Any = getattr(method, "__self__", None)

    if isinstance(owner, Celery) and is_method_named(method, "send_task"):
        options = _name_arguments("send_task", args, kwargs)
        signature = Signature(options.pop("name", None), app=owner, **options)

        # The method is looked up later, because `capturing` replaces it.
        return MethodCall(signature, lambda: owner.send_task(*args, **kwargs), is_by_name=True)

    if isinstance(owner, Task) and is_method_named(method, "delay"):
        signature = owner.signature(args, kwargs)
    elif isinstance(owner, Task) and is_method_named(method, "apply_async"):
        options = _name_arguments("apply_async", args, kwargs)
        signature = owner.signature(options.pop("args", None), options.pop("kwargs", None), options)
    else:
        return None

    # An eager task runs after the commit, and only an ordinary signature can tell its task ID before that.
    if owner.app.conf.task_always_eager and not has_mocked_method(owner, "apply_async"):
        return signature
    return MethodCall(signature, partial(method, *args, **kwargs))


def _name_arguments(method_name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    names = _POSITIONAL_PARAMETERS[method_name]
    if len(args) > len(names):
        raise InvalidEventError(
            f"delay() takes at most {len(names)} positional arguments for {method_name}(), got {len(args)}.",
            fix="Pass Celery's options by name, as in task_id=... or countdown=....",
        )
    return dict(zip(names, args, strict=False)) | kwargs


def find_mock(task: Any) -> Callable[..., Any] | None:
    """Return the mock that expects the call of this task or method, if a test has installed one."""
    method = task.delay if isinstance(task, Task) else task
    return method if is_mock(method) else None


def reaches_mock(signature: Signature) -> bool:
    """Return True if a mock receives this call before Celery builds its message."""
    task = signature.app.tasks.get(signature.task)
    return is_mock(signature.app.send_task) or has_mocked_method(task, "apply_async")


def get_task_id(result: Any) -> str:
    """Return the ID of an ``AsyncResult``. A mock can return anything instead, including None."""
    return get_result_id(result, "id")
