"""The catalog's gRPC API, defined in protos/segue/v1/catalog.proto.

`servicer` forwards each call to the component that implements it. `status` maps failures to gRPC status codes and
measures the calls.
"""
