"""Serves moto's S3 with one empty bucket on loopback. Prints the port, and ends with its standard input."""

import logging
import sys
import threading

from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug.serving import make_server


def main(bucket: str) -> None:
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    app = create_backend_app("s3")
    created = app.test_client().put(f"/{bucket}")
    if created.status_code != 200:
        sys.exit(f"the bucket was not created: {created.text}")
    server = make_server("127.0.0.1", 0, app, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_port)
    sys.stdin.read()


if __name__ == "__main__":
    main(sys.argv[1])
