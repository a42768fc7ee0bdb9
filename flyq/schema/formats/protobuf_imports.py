"""The `.proto` files that a schema may import without a reference, because Confluent's serializers register none."""

from __future__ import annotations

import re
from functools import cache
from importlib import resources

_NAME = re.compile(r"""["']((?:google|confluent)/[\w/]+\.proto)["']""")
_PACKAGED = {"google/protobuf": ("grpc_tools", "_proto/google/protobuf"), "google/type": ("google", "type")}

_CONFLUENT = {
    "confluent/meta.proto": """
        syntax = "proto3";
        package confluent;
        import "google/protobuf/descriptor.proto";
        message Meta {
          string doc = 1;
          map<string, string> params = 2;
          repeated string tags = 3;
          repeated Rule rules = 4;
        }
        message Rule { string name = 1; string doc = 2; string expr = 3; string sql = 4; }
        extend google.protobuf.FileOptions { Meta file_meta = 1088; }
        extend google.protobuf.MessageOptions { Meta message_meta = 1088; }
        extend google.protobuf.FieldOptions { Meta field_meta = 1088; }
        extend google.protobuf.EnumOptions { Meta enum_meta = 1088; }
        extend google.protobuf.EnumValueOptions { Meta enum_value_meta = 1088; }
    """,
    "confluent/type/decimal.proto": """
        syntax = "proto3";
        package confluent.type;
        message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }
    """,
    "confluent/type/variant.proto": """
        syntax = "proto3";
        package confluent.type;
        message Variant { bytes metadata = 1; bytes value = 2; }
    """,
    "confluent/types/decimal.proto": """
        syntax = "proto3";
        import public "confluent/type/decimal.proto";
    """,
}


@cache
def built_in_files() -> dict[str, str]:
    """Return the text of each such file by its import path."""
    files = dict(_CONFLUENT)
    for prefix, (package, directory) in _PACKAGED.items():
        for path in (resources.files(package) / directory).iterdir():
            if path.name.endswith(".proto"):
                files[f"{prefix}/{path.name}"] = path.read_text(encoding="utf-8")
    return files


def with_built_in_files(files: dict[str, str]) -> dict[str, str]:
    """Return `files`, which are texts by import path, and the built-in files that they may need."""
    result = dict(files)
    unread = list(files.values())
    while unread:
        for name in _NAME.findall(unread.pop()):
            if name not in result and name in built_in_files():
                result[name] = built_in_files()[name]
                unread.append(result[name])
    return result
