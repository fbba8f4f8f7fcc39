"""Play a server that asks for the password in clear text once TLS has started.

The arguments are the greeting's plugin, a certificate and its key.  Print the port, and
then the password.
"""

import socket
import ssl
import struct
import sys

plugin, certificate, key = sys.argv[1:]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(certificate, key)
socket.setdefaulttimeout(60)


def send(peer, number, body):
    peer.sendall(struct.pack("<I", number << 24 | len(body)) + body)


def receive(peer):
    """Return the body of a packet, which is empty if the client has left."""
    length = int.from_bytes(peer.recv(4)[:3], "little")
    return peer.recv(length) if length else b""


def greet(peer):
    """Return true if the client asks for TLS."""
    capabilities = struct.pack("<HBHHB10x", 0xFFFF, 33, 2, 0xFF, 21)
    start = b"\x0a8.0.30\0\1\0\0\0aaaaaaaa\0" + capabilities
    send(peer, 0, start + b"bbbbbbbbbbbb\0" + plugin.encode() + b"\0")
    return len(receive(peer)) == 32


with socket.create_server(("127.0.0.1", 0)) as listener:
    print(listener.getsockname()[1], flush=True)
    while not greet(client := listener.accept()[0]):
        client.close()
    with context.wrap_socket(client, server_side=True) as encrypted:
        receive(encrypted)
        send(encrypted, 3, b"\xfemysql_clear_password\0")
        print(receive(encrypted).rstrip(b"\0").decode())
