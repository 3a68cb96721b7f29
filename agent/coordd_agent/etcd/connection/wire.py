"""Protobuf classes for the schema in `proto/`, built at import: `wire.RangeRequest(key=b"a")`."""

from typing import Any, TypeAlias

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from coordd_agent.etcd.protocol import ENUMS, MESSAGES, fields_of

Message: TypeAlias = Any
"""Any generated message. Type checkers cannot see its fields."""

_PACKAGE = "coordd_etcd"
_Proto = descriptor_pb2.FieldDescriptorProto


def _file() -> descriptor_pb2.FileDescriptorProto:
    file = descriptor_pb2.FileDescriptorProto(name=f"{_PACKAGE}.proto", package=_PACKAGE, syntax="proto3")
    for name, values in ENUMS.items():
        # Enum values share their enum's parent scope, so each enum is wrapped in its own message.
        enum = file.message_type.add(name=f"{name}Values").enum_type.add(name=name)
        for number, value in enumerate(values):
            enum.value.add(name=value, number=number)
    for name in MESSAGES:
        message, groups = file.message_type.add(name=name), list[str]()
        for field in fields_of(name):
            descriptor = message.field.add(name=field.name, number=field.number)
            descriptor.label = _Proto.LABEL_REPEATED if field.is_list else _Proto.LABEL_OPTIONAL
            if field.type in MESSAGES:
                descriptor.type, descriptor.type_name = _Proto.TYPE_MESSAGE, f".{_PACKAGE}.{field.type}"
            elif field.type in ENUMS:
                descriptor.type, descriptor.type_name = _Proto.TYPE_ENUM, f".{_PACKAGE}.{field.type}Values.{field.type}"
            else:
                descriptor.type = _Proto.Type.Value(f"TYPE_{field.type.upper()}")
            if field.group:
                if field.group not in groups:
                    groups.append(field.group)
                    message.oneof_decl.add(name=field.group)
                descriptor.oneof_index = groups.index(field.group)
    return file


def _classes() -> dict[str, Message]:
    pool = descriptor_pool.DescriptorPool()  # a private pool: the process may also load etcd's own classes
    pool.Add(_file())
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{_PACKAGE}.{name}")) for name in MESSAGES
    }


_CLASSES = _classes()


def message_class(name: str) -> Message:
    return _CLASSES[name]


globals().update(_CLASSES)


def __getattr__(name: str) -> Message:
    """Let type checkers accept the generated classes as attributes of this module."""
    raise AttributeError(name)
