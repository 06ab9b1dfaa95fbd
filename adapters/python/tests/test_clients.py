"""`http.client` on the translating socket, with a fake of the outgoing request."""

import http.client
import io
import unittest
from typing import Any
from unittest import mock

import fake_host

from coracle_adapter import streams
from coracle_adapter.clients import http_socket
from coracle_adapter.clients.request import ConnectError, Origin, Response
from coracle_adapter.stdlib import tls

ORIGIN = Origin("http", "example.test", 80)


class SocketTest(unittest.TestCase):
    def setUp(self) -> None:
        self.start = self.enterContext(mock.patch.object(http_socket, "Request"))
        self.request = self.start.return_value
        self.connection = http.client.HTTPConnection(ORIGIN.host)
        self.connection.sock = http_socket.HTTPSocket(ORIGIN, None, LookupError)

    def tearDown(self) -> None:
        self.assertEqual(fake_host.Resource.live, [])

    def respond(self, headers: list[tuple[str, bytes]], *chunks: bytes | fake_host.Err) -> http.client.HTTPResponse:
        body: Any = fake_host.Body(*chunks)
        self.request.response.return_value = Response(200, headers, streams.BodyReader(body, timeout=0))
        self.connection.request("GET", "/")
        return self.connection.getresponse()

    def written(self) -> bytes:
        return b"".join(call.args[0] for call in self.request.write.call_args_list)

    def test_chunked_request_is_decoded(self) -> None:
        self.connection.request("POST", "/a?b", iter([b"0\r\n\r\n", b"x" * 17]))
        self.assertEqual(self.start.call_args.args[:3], ("POST", ORIGIN, "/a?b"))
        self.assertEqual(self.written(), b"0\r\n\r\n" + b"x" * 17)
        self.request.finish.assert_called_once()

    def test_short_request_body_is_not_finished(self) -> None:
        self.connection.request("PUT", "/", io.BytesIO(b"abc"), {"Content-Length": "4"})
        self.assertEqual(self.written(), b"abc")
        self.request.finish.assert_not_called()

    def test_response_keeps_repeated_headers(self) -> None:
        response = self.respond([("set-cookie", b"a=1"), ("set-cookie", b"b=2")], b"a", b"b", fake_host.END_OF_STREAM)
        self.assertEqual((response.headers.get_all("Set-Cookie"), response.read()), (["a=1", "b=2"], b"ab"))

    def test_response_is_streamed(self) -> None:
        with self.respond([], b"event") as response:
            self.assertEqual(response.read1(), b"event")
            self.assertRaises(TimeoutError, response.read1)

    def test_truncated_response_fails(self) -> None:
        failure = fake_host.Err(fake_host.streams.StreamError_LastOperationFailed(mock.MagicMock()))
        with self.respond([], b"part", failure) as response:
            self.assertRaises(ConnectionError, response.read)

    def test_failure_to_connect_becomes_the_exception_of_the_library(self) -> None:
        self.request.response.side_effect = ConnectError(ConnectionRefusedError())
        self.connection.request("GET", "/")
        self.assertRaises(LookupError, self.connection.getresponse)

    def test_request_to_a_proxy_is_rejected(self) -> None:
        self.assertRaisesRegex(LookupError, "HTTP_PROXY", self.connection.request, "GET", "http://other.test/")


class SettingsTest(unittest.TestCase):
    def test_host_header_must_name_the_origin(self) -> None:
        self.assertEqual(ORIGIN.authority("Example.test:80"), "Example.test:80")
        self.assertEqual(Origin("https", "::1", 8443).authority(None), "[::1]:8443")
        self.assertRaises(ValueError, ORIGIN.authority, "other.test")

    def test_tls_settings_that_the_runtime_would_ignore_are_rejected(self) -> None:
        changes: list[Any] = [
            lambda context: setattr(context, "verify_mode", tls.CERT_NONE),
            lambda context: context.load_verify_locations(__file__),
            lambda context: context.load_cert_chain("tls.crt"),
        ]
        for change in changes:
            context = tls._SSLContext(tls.PROTOCOL_TLS_CLIENT)
            tls.check_context(context)
            change(context)
            self.assertRaises(tls.SSLError, tls.check_context, context)
