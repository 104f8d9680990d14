from segue.contracts.v1 import background_pb2 as _background_pb2
from segue.contracts.v1 import chunks_pb2 as _chunks_pb2
from segue.contracts.v1 import cleanup_pb2 as _cleanup_pb2
from segue.contracts.v1 import decisions_pb2 as _decisions_pb2
from segue.contracts.v1 import images_pb2 as _images_pb2
from segue.contracts.v1 import maintenance_pb2 as _maintenance_pb2
from segue.contracts.v1 import registration_pb2 as _registration_pb2
from segue.contracts.v1 import responses_pb2 as _responses_pb2
from google.protobuf import descriptor as _descriptor
from typing import ClassVar as _ClassVar

DESCRIPTOR: _descriptor.FileDescriptor
