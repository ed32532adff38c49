"""The protobuf messages and enum values, loaded from the descriptors that `hatch_build.py` compiles.

They live in their own pool, so a program can also use stubs that it generated from another release.
"""

from importlib import resources

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_files = descriptor_pb2.FileDescriptorSet.FromString((resources.files("annulus") / "_pb.binpb").read_bytes())
_pool = descriptor_pool.DescriptorPool()
DESCRIPTOR = _pool.AddSerializedFile(_files.file[0].SerializeToString())

globals().update({name: message_factory.GetMessageClass(it) for name, it in DESCRIPTOR.message_types_by_name.items()})
globals().update({it.name: it.number for enum in DESCRIPTOR.enum_types_by_name.values() for it in enum.values})
