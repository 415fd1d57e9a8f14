#!/usr/bin/env bash
# gRPC for Python connects to no server whose certificate has an Ed25519 key, and says only that the server is unavailable. Its
# BoringSSL does not offer that signature to servers. As a client it used to sign with such a key itself, but a later
# version no longer does: an upgrade locks out clients whose certificates worked.
#
# Seen with grpcio 1.76.0 and 1.86.1:
#   both, server Ed25519: no suitable signature algorithm
#   both, server P-256, client P-256: connected
#   1.76.0, server P-256, client Ed25519: connected
#   1.86.1, server P-256, client Ed25519: unexpected eof while reading
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/python"
cd "$folder"
openssl genpkey -algorithm ED25519 -out ca.key
openssl req -x509 -new -key ca.key -subj /CN=authority -days 2 -out ca.pem
openssl genpkey -algorithm ED25519 -out ed25519.key
openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out p256.key
for name in ed25519 p256; do
    openssl req -new -key $name.key -subj /CN=$name -out $name.csr
    openssl x509 -req -in $name.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -out $name.pem \
        -extfile <(echo subjectAltName=DNS:localhost) 2>/dev/null
done
cat >connect.py <<'PYTHON'
import socket
import ssl

import grpc


def connect(server, client):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{server}.pem", f"{server}.key")
    context.load_verify_locations("ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    context.set_alpn_protocols(["h2"])
    files = [open(name, "rb").read() for name in ("ca.pem", f"{client}.key", f"{client}.pem")]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        channel = grpc.secure_channel(f"localhost:{port}", grpc.ssl_channel_credentials(*files))
        grpc.channel_ready_future(channel)
        connection = listener.accept()[0]
        try:
            context.wrap_socket(connection, server_side=True).recv(1)
            return "connected"
        except ssl.SSLError as error:
            return error.reason.lower().replace("_", " ")
        finally:
            channel.close()


print("grpcio", grpc.__version__)
ed25519, p256 = connect("ed25519", "ed25519"), connect("p256", "ed25519")
print("server Ed25519:", ed25519)
print("server P-256, client Ed25519:", p256)
expected = "connected" if grpc.__version__ == "1.76.0" else "unexpected eof while reading"
assert (ed25519, p256) == ("no suitable signature algorithm", expected), "this has changed"
assert connect("p256", "p256") == "connected", "this has changed"
print("server P-256, client P-256: connected")
PYTHON
for version in 1.76.0 1.86.1; do
    python/bin/pip install --quiet --disable-pip-version-check grpcio==$version
    GRPC_VERBOSITY=none python/bin/python connect.py
done
