"""Mutates a field of a log entry to another value of its type, independently of the entry validator."""

import msgspec
from msgspec import inspect
from msgspec.structs import replace

from appliance.cluster.raft.membership import Membership, check_membership
from appliance.common.errors import RemoteError


def change_field(value, name, random, strings):
    """Return a copy that differs in one field and still decodes, or None if no such value was found.

    Args:
        strings: names and digests from the cluster, because random text would not match their patterns.
    """
    (field,) = (each for each in inspect.type_info(type(value)).fields if each.name == name)
    is_optional = any(each.name == name and each.default is msgspec.UNSET for each in msgspec.structs.fields(value))
    for _ in range(200):
        is_omitted = is_optional and random.random() < 0.2
        new = msgspec.UNSET if is_omitted else _draw(field.type, getattr(value, name), random, strings)
        changed = replace(value, **{name: new})
        try:
            changed = msgspec.msgpack.decode(msgspec.msgpack.encode(changed), type=type(value))
            if isinstance(changed, Membership):
                check_membership(changed)  # the leader's own log runs this check when it decodes the entry
        except (msgspec.ValidationError, RemoteError):
            continue
        if changed != value:
            return changed
    return None


def _draw(kind, old, random, strings):
    """Draw a value of a type, often close to ``old``."""

    def draw(kind, old=None):
        return _draw(kind, old, random, strings)

    match kind:
        case inspect.Metadata():
            return draw(kind.type, old)
        case inspect.UnionType():
            return draw(random.choice(kind.types), old)
        case inspect.NoneType():
            return None
        case inspect.BoolType():
            return not old
        case inspect.LiteralType():
            return random.choice(kind.values)
        case inspect.IntType():
            return random.choice([(old or 0) + 1, (old or 0) - 1, 0, 1, 2, random.randrange(1000)])
        case inspect.FloatType():
            return random.choice([(old or 0.0) + 0.001, 0.0, random.random()])
        case inspect.StrType():
            return random.choice([*strings, "", "anything"])
        case inspect.BytesType():
            changed = bytearray(old or random.randbytes(kind.min_length or 32))
            changed[random.randrange(len(changed))] ^= 1 << random.randrange(8)
            return random.choice([bytes(changed), bytes(changed), b""])
        case inspect.VarTupleType():
            items = set(old or ()) ^ {draw(kind.item_type) if random.random() < 0.5 or not old else random.choice(old)}
            return tuple(sorted(items))
        case inspect.DictType():
            key = random.choice([*(old or ()), draw(kind.key_type)])
            rest = {each: value for each, value in (old or {}).items() if each != key}
            return rest if random.random() < 0.3 else {**rest, key: draw(kind.value_type, (old or {}).get(key))}
        case inspect.StructType() if isinstance(old, kind.cls):
            field = random.choice(kind.fields)
            return replace(old, **{field.name: draw(field.type, getattr(old, field.name))})
        case inspect.StructType():
            return kind.cls(**{field.name: draw(field.type) for field in kind.fields if field.required})
    raise TypeError(f"can't draw a value of {kind}")
