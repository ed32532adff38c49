"""A minimal Redis client that keeps the exact bytes of each reply."""

import socket
import ssl
from collections.abc import Sequence

TIMEOUT_S = 60

Command = list[bytes]
# A scalar is its bytes on the wire. An aggregate is its header line followed by its elements.
Reply = bytes | list["Reply"]


def command(*words: object) -> Command:
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


def bulk(data: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(data), data)


def text(reply: bytes) -> bytes:
    """Returns the content of a bulk string."""
    return reply.partition(b"\r\n")[2][:-2]


def wire(reply: Reply) -> bytes:
    return reply if isinstance(reply, bytes) else b"".join(map(wire, reply))


class Connection:
    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        plain = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = tls.wrap_socket(plain, server_hostname="127.0.0.1") if tls else plain
        self.input = self.socket.makefile("rb")

    def __enter__(self) -> "Connection":
        return self

    def __exit__(self, *_: object) -> None:
        self.input.close()
        self.socket.close()

    def call(self, *words: object) -> Reply:
        return self.pipeline([command(*words)])[0]

    def pipeline(self, commands: Sequence[Command]) -> list[Reply]:
        self.socket.sendall(b"".join(b"*%d\r\n%b" % (len(words), b"".join(map(bulk, words))) for words in commands))
        return [self.read() for _ in commands]

    def read(self) -> Reply:
        line = self.input.readline()
        if not line:
            raise ConnectionError("the server closed the connection")
        kind = line[:1]
        if kind not in b"$=*%~" or (length := int(line[1:])) < 0:
            return line
        if kind in b"$=":
            return line + self.input.read(length + 2)
        return [line, *(self.read() for _ in range(2 * length if kind == b"%" else length))]
