"""A WebSocket client for the streaming URLs that Exec, Attach and PortForward return."""

import json

import websocket

STDIN, STDOUT, STDERR, ERROR = range(4)
# All runtimes support v4. Newer ones also support v5, which lets a client close a channel.
V4, V5 = "v4.channel.k8s.io", "v5.channel.k8s.io"


class Connection:
    """Multiplexes numbered channels over one WebSocket."""

    def __init__(self, url, protocol=V4):
        url = url.replace("http://", "ws://", 1)
        self._socket = websocket.create_connection(url, subprotocols=[protocol], timeout=60)

    def send(self, channel, data):
        self._socket.send_binary(bytes([channel]) + data)

    def close_channel(self, channel):
        self._socket.send_binary(bytes([255, channel]))

    def read_until(self, channel, end):
        """Reads from `channel` until the data ends with `end`."""
        received = b""
        while not received.endswith(end):
            message = self._socket.recv()
            assert message, f"connection closed after {received}"
            if message[0] == channel:
                received += message[1:]
        return received

    def read_to_end(self):
        """Reads until the server closes the connection, and returns the data by channel."""
        received = {}
        while message := self._socket.recv():
            received[message[0]] = received.get(message[0], b"") + message[1:]
        return received

    def close(self):
        self._socket.close()


def exit_code(received):
    """Returns the exit code from the Status on the error channel."""
    status = json.loads(received[ERROR])
    if status["status"] == "Success":
        return 0
    assert status["reason"] == "NonZeroExitCode", status
    return int(status["details"]["causes"][0]["message"])


def port_forward(url, port):
    """Returns a function that sends a request to a Pod's port and returns the whole response."""
    connection = Connection(url)

    def round_trip(request):
        # The data and error channels both start with the port number.
        number = port.to_bytes(2, "little")
        assert connection.read_until(0, number) == number
        connection.send(0, request)
        received = connection.read_to_end()
        assert received.get(1, number) == number, received
        return received[0]

    return round_trip
