"""Match the types of an Avro schema to the annotations of a payload class.

The result is a `Binding`, which encodes the class's instances and creates them from datums. Each branch of a union is
bound to one member of the annotation, so a value keeps its branch even if two records have the same fields.
"""

from __future__ import annotations

import dataclasses
from collections import abc
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial, reduce
from operator import or_
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints, is_typeddict
from uuid import UUID

import msgspec

from pillarbox.events.codec import field_names
from pillarbox.schemas.avro_binary import pack_integer, pack_items, pack_scalar
from pillarbox.schemas.avro_types import NO_DEFAULT, AvroType, Branch, parse_default, to_underlying

_TEXT_CLASSES: Final = (UUID, Decimal, datetime, date, time, timedelta)
_SEQUENCES: Final = (list, tuple, set, frozenset, abc.Sequence, abc.MutableSequence, abc.Set, abc.Collection)
_MAPPINGS: Final = (dict, abc.Mapping, abc.MutableMapping)
_CLASSES_BY_KIND: Final[dict[str, tuple[Any, ...]]] = {  # The best match comes first.
    "null": (NoneType,),
    "boolean": (bool,),
    "int": (int,),
    "long": (int,),
    "float": (float,),
    "double": (float,),
    "bytes": (bytes, bytearray),
    "fixed": (bytes, bytearray),
    "enum": (str,),
    "string": (str, *_TEXT_CLASSES),
    "array": _SEQUENCES,
    "map": _MAPPINGS,
    "record": _MAPPINGS,
}
_KNOWN_CLASSES: Final = frozenset(cls for classes in _CLASSES_BY_KIND.values() for cls in classes)
_DATUM_CLASSES: Final = (Any, NoneType, bool, int, float, str, bytes, list, dict)
_STRING: Final = AvroType("string")


class Binding(NamedTuple):
    """``encode`` converts a Python value to bytes, and ``load`` converts a datum to a Python value."""

    encode: Callable[[Any], bytes]
    load: Callable[[Any], Any]


class _Member(NamedTuple):
    """One member of a union annotation. ``cls`` is the annotation without its arguments, such as ``list``."""

    cls: Any
    arguments: tuple[Any, ...] = ()
    constraints: tuple[msgspec.Meta, ...] = ()

    @property
    def choices(self) -> list[Any] | None:
        """The values of a Literal or an Enum."""
        if self.cls is Literal:
            return [_get_value(choice) for choice in self.arguments]
        return [item.value for item in self.cls] if isinstance(self.cls, type) and issubclass(self.cls, Enum) else None

    @property
    def has_fields(self) -> bool:
        return is_typeddict(self.cls) or (isinstance(self.cls, type) and field_names(self.cls) is not None)

    @property
    def is_custom(self) -> bool:
        """True for a class that only Pydantic can validate, such as ``AnyUrl``."""
        return self.cls is not Any and self.cls not in _KNOWN_CLASSES and self.choices is None and not self.has_fields

    def make_converter(self) -> Callable[[Any], Any]:
        """Return a function that converts a datum to ``cls``, and checks the constraints."""
        if self.is_custom or (self.cls in _DATUM_CLASSES and not self.constraints):
            return lambda datum: datum
        annotation = Annotated[self.cls, *self.constraints] if self.constraints else self.cls
        return partial(msgspec.convert, type=annotation)

    def __str__(self) -> str:
        return "None" if self.cls is NoneType else getattr(self.cls, "__name__", str(self.cls))


class _Attribute(NamedTuple):
    """A field of a class. ``argument`` is its name in the constructor, or None if it is read-only."""

    annotation: Any
    get: Callable[[Any], Any]
    argument: str | None
    init: bool = True  # If False, `argument` is an attribute that is set after the constructor has run.


def bind_class(record: AvroType, cls: type) -> Binding:
    """Raise TypeError or NameError if the record cannot represent every instance of the class."""
    return _Binder(cls).bind(record, cls, cls.__name__, in_model=False)


class _Binder:
    def __init__(self, root: type) -> None:
        self._names = {root.__name__: root}  # While a decorator runs, the class's module does not have the name yet.
        self._records: dict[tuple[AvroType, Any], Binding] = {}

    def bind(self, avro: AvroType, annotation: Any, path: str, *, in_model: bool) -> Binding:
        """``in_model`` means that Pydantic validates the value, so its annotation may be any of Pydantic's types."""
        members = _split_union(annotation)
        chosen = [_choose_member(branch, avro, members, path, in_model=in_model) for branch in avro.branches]
        for member in members:
            if member not in chosen and not (member.cls is int and _Member(float) in chosen):
                hint = " A class in a union needs the name of its record or enum." if len(avro.branches) > 1 else ""
                raise TypeError(f"{path} can be {member}, but its Avro type is {avro}.{hint}")
        bindings = [
            member and self._bind_member(branch, member, path, in_model=in_model)
            for branch, member in zip(avro.branches, chosen, strict=True)
        ]
        return _bind_union(avro, chosen, bindings, path) if avro.kind == "union" else bindings[0]  # type: ignore[return-value]

    def _bind_member(self, avro: AvroType, member: _Member, path: str, *, in_model: bool) -> Binding:
        if avro.kind == "record":
            return self._bind_record(avro, member, path)
        if avro.kind not in ("array", "map"):
            return _bind_scalar(avro, member, path)
        bind, convert = partial(self.bind, path=path, in_model=in_model), member.make_converter()
        if avro.kind == "array":
            annotations = [argument for argument in member.arguments if argument is not ...] or [Any]
            items = bind(avro.children[0], reduce(or_, annotations))
            return Binding(
                lambda value: pack_items([items.encode(item) for item in _require(value, _SEQUENCES[:4], path)]),
                lambda datum: convert([items.load(item) for item in datum]),
            )
        keys, values = map(bind, (_STRING, avro.children[0]), member.arguments or (Any, Any))
        return Binding(
            lambda value: pack_items(
                [keys.encode(key) + values.encode(item) for key, item in _require(value, _MAPPINGS, path).items()]
            ),
            lambda datum: convert({keys.load(key): values.load(item) for key, item in datum.items()}),
        )

    def _bind_record(self, avro: AvroType, member: _Member, path: str) -> Binding:
        cls: Any = member.cls if member.has_fields else dict
        item_annotation = member.arguments[-1] if member.arguments else Any
        if (key := (avro, cls if member.has_fields else item_annotation)) in self._records:
            return self._records[key]
        is_model = hasattr(cls, "model_validate")
        instance_class = dict if is_typeddict(cls) else cls
        encoders: list[Callable[[Any], bytes]] = []
        loaders: list[tuple[str, _Attribute, Callable[[Any], Any]]] = []

        def encode(value: Any) -> bytes:
            _require(value, (instance_class,), path)
            return b"".join([encode_field(value) for encode_field in encoders])

        def load(datum: dict[str, Any]) -> Any:
            values = [(attribute, load_field(datum[name])) for name, attribute, load_field in loaders]
            arguments = {
                attribute.argument: value for attribute, value in values if attribute.argument and attribute.init
            }
            instance = cls.model_validate(arguments) if is_model else cls(**arguments)
            for attribute, value in values:
                if attribute.argument and not attribute.init:
                    object.__setattr__(instance, attribute.argument, value)
            return instance

        self._records[key] = Binding(encode, load)  # A recursive type refers to it before it is complete.
        if member.has_fields:
            attributes, path = _find_attributes(cls, self._names), cls.__name__
        else:
            attributes = {item.name: _make_key(item.name, item_annotation) for item in avro.fields}
        for item in avro.fields:
            field_path = f"{path}.{item.name}"
            if (attribute := attributes.pop(item.name, None)) is not None:
                binding = self.bind(item.type, attribute.annotation, field_path, in_model=is_model)
                encoders.append(partial(_encode_field, binding, attribute.get))
                loaders.append((item.name, attribute, binding.load))
            elif item.default is NO_DEFAULT:
                raise TypeError(f"{field_path} is missing, and has no default in the Avro record {avro}.")
            else:
                encoders.append(partial(_get_constant, _pack_default(item.type, item.default)))
        if extra := [name for name, attribute in attributes.items() if attribute.argument and attribute.init]:
            raise TypeError(f"{path}.{extra[0]} is not a field of the Avro record {avro}.")
        return self._records[key]


def _split_union(annotation: Any, constraints: tuple[msgspec.Meta, ...] = ()) -> list[_Member]:
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _split_union(arguments[0], (*constraints, *(a for a in arguments if isinstance(a, msgspec.Meta))))
    if origin in (Union, UnionType):
        return [member for argument in arguments for member in _split_union(argument, constraints)]
    if origin is Final:
        return _split_union(arguments[0], constraints)
    for name in ("__supertype__", "__value__"):  # NewType, and the `type` statement
        if hasattr(annotation, name):
            return _split_union(getattr(annotation, name), constraints)
    if annotation in (None, NoneType):
        return [_Member(NoneType)]
    return [_Member(Any if annotation is object else origin or annotation, arguments, constraints)]


def _choose_member(
    branch: AvroType, union: AvroType, members: list[_Member], path: str, *, in_model: bool
) -> _Member | None:
    """Return the member of an annotation that represents a branch, or None."""
    classes = (branch.logical.cls,) if branch.logical else _CLASSES_BY_KIND[branch.kind]
    if branch.kind == "record":
        named = [member for member in members if member.has_fields]
    else:
        named = [member for member in members if member.choices and {*map(type, member.choices)} <= {*classes}]
    rivals = [other for other in union.branches if other.kind == branch.kind]
    if len(rivals) > 1 or len(named) > 1:
        by_name = [member for member in named if branch.name and branch.has_short_name(str(member))]
        if by_name and sum(other.has_short_name(str(by_name[0])) for other in rivals) > 1:
            raise TypeError(f"{path} can be {by_name[0]}, which is the name of several types in {union}.")
        named = by_name or [member for member in named if member.cls is Literal and len(rivals) == 1]
    plain = [member for cls in classes for member in members if member.cls is cls]
    is_scalar = branch.kind not in ("null", "record", "array", "map")
    untyped = [member for member in members if member.cls is Any or (in_model and is_scalar and member.is_custom)]
    candidates = [*named, *plain, *untyped] if branch.name else [*plain, *named, *untyped]
    if not candidates:
        return None
    is_dict = branch.kind == "record" and (is_typeddict(candidates[0].cls) or not candidates[0].has_fields)
    if is_dict and sum(other.kind in ("record", "map") for other in union.branches) > 1:
        raise TypeError(f"{path} needs a class for {branch}, because a dict cannot tell the types in {union} apart.")
    return candidates[0]


def _bind_union(avro: AvroType, members: list[_Member | None], bindings: list[Binding | None], path: str) -> Binding:
    options = [
        (branch, member, pack_integer(position), binding.encode)
        for position, (branch, member, binding) in enumerate(zip(avro.children, members, bindings, strict=True))
        if member and binding
    ]
    # If several branches can store a value, prefer the one that keeps its type and its precision.
    options.sort(key=lambda option: option[0].kind in ("string", "float") and option[1].cls is not str)

    def encode(value: Any) -> bytes:
        exact = [option for option in options if option[1].cls is type(value)]
        errors = []
        for _, _, index, encode_branch in exact or options:
            try:
                return index + encode_branch(value)
            except ValueError as error:
                errors.append(error)
        raise errors[0] if exact else ValueError(f"{path}: this {type(value).__qualname__} is not a value of {avro}")

    def load(datum: Branch) -> Any:
        if (binding := bindings[datum.position]) is None:
            raise ValueError(f"the annotation of {path} has no type for {avro.children[datum.position]}")
        return binding.load(datum.datum)

    return Binding(encode, load)


def _bind_scalar(avro: AvroType, member: _Member, path: str) -> Binding:
    if avro.kind == "enum" and (unknown := set(member.choices or ()) - set(avro.attributes["symbols"])):
        raise TypeError(f"{path} can be {min(unknown)!r}, which is not a symbol of {avro}.")
    is_text = avro.kind == "string" and (member.is_custom or member.cls in _TEXT_CLASSES)

    def encode(value: Any) -> bytes:
        value = _get_value(value)
        try:
            if is_text and value is not None:
                value = msgspec.to_builtins(value, enc_hook=str)
            elif avro.logical and not _has_class(value, avro.logical.cls):
                raise ValueError(f"this {type(value).__qualname__} is not a value of {avro}")
            return pack_scalar(avro, to_underlying(avro, value))
        except (ValueError, OverflowError) as error:
            reason = "the text is not valid Unicode" if isinstance(error, UnicodeError) else error
            raise ValueError(f"{path}: {reason}") from error

    if member.cls is Literal:  # msgspec does not support every Literal, such as one of Enum members.
        return Binding(encode, partial(_load_literal, {_get_value(c): c for c in member.arguments}, path))
    return Binding(encode, member.make_converter())


def _load_literal(choices: dict[Any, Any], path: str, datum: Any) -> Any:
    if datum not in choices:
        raise ValueError(f"{path} has a value that is not in its Literal")
    return choices[datum]


def _has_class(value: object, cls: type) -> bool:
    return isinstance(value, cls) and (cls is datetime or not isinstance(value, datetime))  # A datetime is a date.


def _get_value(value: Any) -> Any:
    return value.value if isinstance(value, Enum) else value


def _require(value: Any, classes: tuple[Any, ...], path: str) -> Any:
    if not isinstance(value, classes):
        raise ValueError(f"{path}: expected {classes[0].__qualname__}, got {type(value).__qualname__}")
    return value


def _encode_field(binding: Binding, get: Callable[[Any], Any], instance: Any) -> bytes:
    return binding.encode(get(instance))


def _get_constant(value: Any, _: object) -> Any:
    return value


def _pack_default(avro: AvroType, default: Any) -> bytes:
    def pack(avro: AvroType, datum: Any) -> bytes:
        match avro.kind:
            case "union":
                return pack_integer(datum.position) + pack(avro.children[datum.position], datum.datum)
            case "record":
                return b"".join(pack(item.type, datum[item.name]) for item in avro.fields)
            case "array":
                return pack_items([pack(avro.children[0], item) for item in datum])
            case "map":
                return pack_items([pack(_STRING, key) + pack(avro.children[0], item) for key, item in datum.items()])
        return pack_scalar(avro, to_underlying(avro, datum))

    return pack(avro, parse_default(avro, default))


def _make_key(name: str, annotation: Any) -> _Attribute:
    return _Attribute(annotation, lambda value: value.get(name), name)


def _make_attribute(name: str, annotation: Any, argument: str | None, *, init: bool = True) -> _Attribute:
    return _Attribute(annotation, lambda value: getattr(value, name), argument, init)


def _find_attributes(cls: Any, names: dict[str, type]) -> dict[str, _Attribute]:
    """Return the fields of a class by the names that they have in a schema."""
    names = {**names, cls.__name__: cls} | {name: item for name, item in vars(cls).items() if isinstance(item, type)}
    if hasattr(cls, "model_validate"):
        return _find_model_attributes(cls, names)
    if is_typeddict(cls):
        return {name: _make_key(name, hint) for name, hint in get_type_hints(cls, localns=names).items()}
    hints, fields = get_type_hints(cls, localns=names, include_extras=True), field_names(cls) or ()
    declared = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else getattr(cls, "__attrs_attrs__", ())
    arguments = {item.name: getattr(item, "alias", item.name) for item in declared if item.init}
    no_init = {item.name for item in declared if not item.init}
    attributes = {
        schema_name: _make_attribute(name, hints.get(name, Any), arguments.get(name, name), init=name not in no_init)
        for name, schema_name in zip(fields, getattr(cls, "__struct_encode_fields__", fields), strict=True)
    }
    if issubclass(cls, msgspec.Struct) and (config := cls.__struct_config__).tag_field:
        attributes[config.tag_field] = _Attribute(Literal[config.tag], partial(_get_constant, config.tag), None)
    return attributes


def _find_model_attributes(cls: Any, names: dict[str, type]) -> dict[str, _Attribute]:
    hints = {} if cls.__pydantic_complete__ else get_type_hints(cls, localns=names)
    serializers = cls.__pydantic_decorators__.field_serializers.values()
    serialized = {name for serializer in serializers for name in serializer.info.fields}
    attributes = {
        info.alias or name: _make_attribute(name, Any, None) for name, info in cls.model_computed_fields.items()
    }
    for name, info in cls.model_fields.items():
        argument = info.validation_alias if isinstance(info.validation_alias, str) else name
        attribute = _make_attribute(name, hints.get(name, info.annotation), argument)
        if serialized & {name, "*"} or any(type(item).__name__.endswith("Serializer") for item in info.metadata):
            attribute = _Attribute(Any, partial(_dump_field, name), argument)  # The serializer chooses the type.
        attributes[info.serialization_alias or name] = attribute
    return attributes


def _dump_field(name: str, model: Any) -> Any:
    (value,) = model.model_dump(include={name}).values()
    return value
