"""A runtime-agnostic CRI client over a Unix socket.

The test generates `v1_pb2` from the upstream `v1.proto` into a directory on `PYTHONPATH`.
"""

import grpc
import v1_pb2 as v1


class Service:
    """A `runtime.v1` service. `service.Version(version="v1")` sends a `VersionRequest` and returns the response."""

    def __init__(self, channel, name):
        self._channel = channel
        self._methods = v1.DESCRIPTOR.services_by_name[name].methods_by_name
        self._name = f"runtime.v1.{name}"

    def __getattr__(self, name):
        method = self._methods[name]
        request = getattr(v1, method.input_type.name)
        kind = self._channel.unary_stream if method.server_streaming else self._channel.unary_unary
        call = kind(
            f"/{self._name}/{name}",
            request_serializer=request.SerializeToString,
            response_deserializer=getattr(v1, method.output_type.name).FromString,
        )
        return lambda **fields: call(request(**fields), timeout=60)


def connect(socket):
    """Returns the RuntimeService and ImageService clients for `socket`."""
    # By default gRPC sends the socket path as the authority, which servers reject as invalid.
    channel = grpc.insecure_channel(f"unix://{socket}", options=[("grpc.default_authority", "localhost")])
    return Service(channel, "RuntimeService"), Service(channel, "ImageService")


def expect_error(call, **fields):
    """Makes a call that must fail, and returns the gRPC status name and message."""
    try:
        response = call(**fields)
    except grpc.RpcError as error:
        return error.code().name, error.details()
    raise AssertionError(f"{fields} should have failed, but returned: {response}")
