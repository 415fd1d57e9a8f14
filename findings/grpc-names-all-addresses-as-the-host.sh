#!/usr/bin/env bash
# A gRPC channel to a list of addresses (`ipv4:A,B`) does not name the server that it has reached as the `:authority` of its requests. It sends the whole
# list. That is no host with a port, so a server that parses the field refuses the client once it is given a second address.
#
# Seen with grpcio 1.86.1 (PyPI), whose core also serves C++, Ruby and PHP:
#   one address: 127.0.0.1:PORT
#   two addresses: 127.0.0.1:PORT,127.0.0.2:PORT
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/python"
"$folder/python/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1 h2==4.3.0
"$folder/python/bin/python" - <<'PYTHON'
import socket, sys
import grpc, h2.config, h2.connection, h2.events


def authority(target):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(20)
        port = str(listener.getsockname()[1])
        with grpc.insecure_channel(target.replace("PORT", port), [("grpc.enable_http_proxy", 0)]) as channel:
            call = channel.unary_unary("/service/method").future(b"", timeout=20)
            server = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="ascii"))
            server.initiate_connection()
            with listener.accept()[0] as client:
                while data := client.recv(65536):
                    for event in server.receive_data(data):
                        if isinstance(event, h2.events.RequestReceived):
                            call.cancel()
                            return dict(event.headers)[":authority"].replace(port, "PORT")
                    client.sendall(server.data_to_send())


print("grpcio", grpc.__version__)
one, two = authority("ipv4:127.0.0.1:PORT"), authority("ipv4:127.0.0.1:PORT,127.0.0.2:PORT")
print("one address:", one)
print("two addresses:", two)
if (one, two) != ("127.0.0.1:PORT", "127.0.0.1:PORT,127.0.0.2:PORT"):
    sys.exit("this has changed")
PYTHON
