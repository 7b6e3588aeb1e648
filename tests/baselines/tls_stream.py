"""A plain TLS 1.3 stream from memory to memory, for `cargo xtask bench transfer`.

Arguments: certificate, key, number of bytes. Prints the port on which it receives. For each port on standard input it
sends the bytes there, and prints the seconds until all have arrived.
"""

import socket
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor

PIECE = 256 << 10


def receive(listener: socket.socket, context: ssl.SSLContext, n_bytes: int) -> None:
    buffer = bytearray(PIECE)
    with context.wrap_socket(listener.accept()[0], server_side=True) as stream:
        while n_bytes > 0:
            n_read = stream.recv_into(buffer)
            if n_read == 0:
                raise EOFError("the stream ended early")
            n_bytes -= n_read
        stream.sendall(b".")


def send(port: int, n_bytes: int) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Both ends are in this process.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    piece = memoryview(bytes(PIECE))
    with context.wrap_socket(socket.create_connection(("127.0.0.1", port))) as stream:
        for begin in range(0, n_bytes, PIECE):
            stream.sendall(piece[: n_bytes - begin])
        stream.recv(1)


def main() -> None:
    certificate, key, size = sys.argv[1:]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_cert_chain(certificate, key)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        print(listener.getsockname()[1], flush=True)
        for line in sys.stdin:
            began = time.perf_counter()
            receiving = pool.submit(receive, listener, context, int(size))
            send(int(line), int(size))
            receiving.result()
            print(time.perf_counter() - began, flush=True)


if __name__ == "__main__":
    main()
