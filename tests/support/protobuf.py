"""Builds Protobuf classes without `protoc`, in two versions of one schema."""

from types import SimpleNamespace

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format

_SCHEMA = """
name: "shop.proto" package: "shop" syntax: "proto3"
message_type {
  name: "Line"
  field { name: "%(sku)s" number: 1 type: TYPE_STRING }
  field { name: "count" number: 2 type: TYPE_INT64 }
  %(added)s
}
message_type {
  name: "Return"
  field { name: "sku" number: 1 type: TYPE_STRING }
  field { name: "count" number: 2 type: TYPE_INT64 }
}
message_type {
  name: "Order"
  field { name: "id" number: 1 type: TYPE_INT64 proto3_optional: true oneof_index: 0 }
  field { name: "revision" number: 2 type: TYPE_INT64 proto3_optional: true oneof_index: 1 }
  field { name: "number" number: 3 type: TYPE_INT64 }
  field { name: "first" number: 4 type_name: "Line" }
  field { name: "lines" number: 5 type_name: "Line" label: LABEL_REPEATED }
  field { name: "tags" number: 6 type: TYPE_STRING label: LABEL_REPEATED }
  field { name: "stock" number: 7 type_name: "StockEntry" label: LABEL_REPEATED }
  field { name: "sent_at" number: 8 type: TYPE_INT64 }
  %(added)s
  oneof_decl { name: "_id" }
  oneof_decl { name: "_revision" }
  nested_type {
    name: "StockEntry"
    options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_STRING }
    field { name: "value" number: 2 type_name: "Line" }
  }
}
"""


def _classes(**parts):
    file = text_format.Parse(_SCHEMA % parts, descriptor_pb2.FileDescriptorProto())
    classes = message_factory.GetMessages([file], descriptor_pool.DescriptorPool())
    return SimpleNamespace(**{name.removeprefix("shop."): each for name, each in classes.items()})


shop = _classes(sku="sku", added="")
later_shop = _classes(sku="article", added='field { name: "note" number: 9 type: TYPE_STRING }')
